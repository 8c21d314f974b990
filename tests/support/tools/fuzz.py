"""Mutated messages against both ends: the server's inbox, and a device that decodes a round.

    PYTHONPATH=tests python -m support.tools.fuzz [--messages 1000000] [--seed 0]

Honest messages in every format of indices and values are parsed into fields, which are dropped,
repeated, renumbered, replaced, or given other contents and lengths; then bytes may be flipped, cut
or spliced. Each message must lead to a valid reply or a rejection. A limit on the address space
ensures that no claimed length causes an allocation. The same seed gives the same messages.
"""

import argparse
import random
import re
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol, get_args

import numpy as np

from comlad.algorithms.compression._float_types import ValueType
from comlad.errors import MessageError, Status
from comlad.rounds.plan import Assignment, LastAccepted, RoundPlan
from comlad.rounds.stages.downlink import Downlink
from comlad.v1 import training_pb2 as pb
from comlad.wire.chunks import counted_size
from comlad.wire.control import ReadyClaims, encode_ready
from comlad_device.connection.round_decoder import ModelCopy, RoundDecoder
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.broadcast import Broadcast
from comlad_server.training.inbox import Inbox
from comlad_server.training.replies import Replies
from comlad_server.training.round import plan_round
from comlad_server.training.stages.vectors import MaskedVectors, SparseVectors
from support.reply_samples import reply_to, round_to, welcome_to
from support.samples import (
    first_plan,
    payloads_for,
    permutation_of,
    rejections_of,
    replies_to,
    small,
)
from support.simulated_rounds import simulate
from support.wire_trees import Nodes, broken, mutated_fields, parse, pool_of, write

__all__ = ["STREAMS", "Fuzz", "Outcomes", "Server", "setups"]

# Sent one after the other; usually only one.
Messages = list[bytes]

DEVICES = 5
KEEP = 12
SHORT, LONG = 40, 5000  # Q
STREAMS: tuple[tuple[int, ...], ...] = ((2,), (4, 0, 3))
FORMATS: dict[str, dict[str, Any]] = {
    **{name: {"kind": "identity", "dtype": name} for name in get_args(ValueType)},
    **{kind: {"kind": kind} for kind in ("natural", "scaled-sign", "terngrad")},
    "chunks": {"kind": "chunk-quantization", "chunk": 8},
    "two levels": {"kind": "stochastic-quantization"},
    "qsgd": {"kind": "qsgd", "levels": 5},
    "natural float64": {"kind": "natural", "dtype": "float64"},
}
INDICES = ("auto", "seeded", "common")
DOWNLINKS = (
    Downlink(),
    Downlink("float32"),
    Downlink("float16", delta=True),
    Downlink("float64", delta=True),
    Downlink("float32", delta=True, permutation="own"),
)
PIECE = 2**14  # the shortest valid chunk
# The limit of additional address space, in bytes.
MAX_GROWTH = 2**28
WARM, REPORT = 2000, 100_000  # messages
# What differs between rejections for the same reason: lists and numbers.
DETAILS = re.compile(r"\[[^a-z]*\]|-?(?:\d[\d.]*(?:e[+-]\d+)?|\binf\b|\bnan\b)")


def setups() -> dict[str, PreparedRun]:
    """An experiment for each format of indices and values, for long vectors and estimators."""
    prepared = {}
    for format, table in FORMATS.items():
        prepared[f"dense {format}"] = _experiment(table)
        for index in INDICES:
            stages = [{"kind": "random-sparsification", "keep": KEEP, "index": index}, table]
            prepared[f"{index} {format}"] = _experiment(stages)
    prepared["long"] = _experiment(FORMATS["float64"], LONG)
    # Uncompressed vectors: the first one of each device, or all in a full round.
    top = {"kind": "top-k", "keep": KEEP}
    prepared["warm"] = _experiment(top, estimator={"kind": "byz-dm21", "start": "warm"})
    seeded = {"kind": "random-sparsification", "keep": KEEP, "index": "seeded"}
    prepared["marina"] = _experiment(seeded, estimator={"kind": "byz-vr-marina"})
    return prepared


class Receiver(Protocol):
    """One end of a stream."""

    @property
    def name(self) -> str:
        """Its kind."""

    @property
    def event(self) -> type[pb.TrainRequest] | type[pb.TrainResponse]:
        """The type of its messages."""

    @property
    def honest(self) -> list[Messages]:
        """Honest messages; the two most important ones first."""

    @property
    def plan(self) -> int:
        """The id of the plan of these messages."""

    def take(self, messages: Messages, rng: random.Random) -> str:
        """Returns "accepted", or the first rejection's reason; raises for any other effect."""


class Server:
    """A server with an open round."""

    name = "server"
    event = pb.TrainRequest
    honest: list[Messages]

    def __init__(self, prepared: PreparedRun) -> None:
        self._prepared = prepared
        self._plan = first_plan(prepared)
        self.plan = self._plan.plan_id
        payloads = payloads_for(prepared, self._plan)
        replies = [
            reply_to(self._plan, [payloads[device] for device in stream]) for stream in STREAMS
        ]
        self.honest = [[reply] for reply in replies] + [[encode_ready(ReadyClaims())]]
        self.honest += [in_chunks(self, reply) for reply in replies]
        self._renew()

    def take(self, messages: Messages, rng: random.Random) -> str:
        if rng.random() < 0.7:
            assert _are_finite(self._inbox.replies)
            self._renew()
        inbox = self._inbox
        stream = rng.choice(STREAMS)
        before = set(inbox.replies.cohort.accepted)
        self._received += sum(map(counted_size, messages))
        rejections = [
            rejected for data in messages for rejected in rejections_of(inbox, stream, data)
        ]
        assert self._counted.total().bytes["up"]["message"] == self._received
        if not self._received % 8:  # slow
            assert min(self._counted.total().devices["up"]["message"]) >= 0
        assert set(inbox.replies.cohort.accepted) - before <= set(stream)
        assert not set(inbox.replies.cohort.accepted) & set(inbox.replies.cohort.rejected)
        assert all(Status(each.status) != Status.INTERNAL for each in rejections)
        return rejections[0].reason if rejections else "accepted"

    def _renew(self) -> None:
        self._received = 0
        self._counted = ByteCount(DEVICES)
        self._inbox = Inbox(replies_to(self._prepared, self._plan), self._counted)


class Device:
    """A device that has received a plan and waits for the next one."""

    name = "device"
    event = pb.TrainResponse
    honest: list[Messages]

    def __init__(self, prepared: PreparedRun, downlink: Downlink) -> None:
        self._prepared = prepared
        self._base = first_plan(prepared)
        self._welcome = welcome_to(prepared, (4, 1))
        plan = _next_plan(self._base, prepared, downlink)
        self.plan = plan.plan_id
        broadcast = Broadcast(plan, downlink, self._base)
        messages = [round_to(broadcast, [4, 1], last) for last in (None, self._base.plan_id)]
        self.honest = [[message] for message in messages]
        self.honest += [in_chunks(self, message) for message in messages]

    def take(self, messages: Messages, rng: random.Random) -> str:
        decoder = RoundDecoder(self._welcome)
        decoder.decode(round_to(Broadcast(self._base, Downlink()), [4, 1]))
        for data in messages:
            try:
                plan = decoder.decode(data)
            except MessageError as error:
                return str(error)
            if isinstance(plan, Assignment):
                assert plan.model.shape == (self._prepared.method.width,)
                assert len(plan.tasks) == 2
                assert (plan.permutation is None) != (plan.subsets is None)
                assert (plan.last_accepted is None) == (self._base.last_accepted is None)
                assert (
                    plan.last_accepted is None or max(plan.last_accepted).next_round <= plan.round
                )
        return "accepted"


class UpdatedDevice:
    """A device that has x_0 and is sent the updates of two rounds."""

    name = "device"
    event = pb.TrainResponse
    honest: list[Messages]

    def __init__(self, compressor: Any, **downlink: Any) -> None:
        self._prepared = prepared = _experiment(compressor, 100, downlink=downlink)
        self._welcome = welcome_to(prepared, (4, 1))
        _, (state, _), _ = simulate(prepared)
        broadcast = Broadcast(plan_round(prepared.method, state), prepared.experiment.downlink)
        self.plan = broadcast.plan_id
        first = ModelCopy(self._welcome, prepared.objective).id
        self.honest = [[round_to(broadcast, [4, 1], first)]]

    def take(self, messages: Messages, rng: random.Random) -> str:
        copy = ModelCopy(self._welcome, self._prepared.objective)
        decoder = RoundDecoder(self._welcome, copy=copy)
        for data in messages:
            try:
                plan = decoder.decode(data)
            except MessageError as error:
                return str(error)
            assert not isinstance(plan, Assignment) or plan.model.shape == (100,)
        return "accepted"


def in_chunks(receiver: Receiver, data: bytes) -> Messages:
    """A message to that receiver, split into chunks."""
    chunks = [
        pb.Chunk(plan_id=receiver.plan, offset=start, data=data[start:end], last=end == len(data))
        for start, end in pairwise([*range(0, len(data), PIECE), len(data)])
    ]
    return [receiver.event(chunk=chunk).SerializeToString() for chunk in chunks]


@dataclass(slots=True)
class Outcomes:
    """The outcomes of the messages to one kind of receiver."""

    accepted: int = 0
    reasons: Counter[str] = field(default_factory=Counter)

    @property
    def rejected(self) -> int:
        return self.reasons.total()


class Fuzz:
    """Sends mutated messages to receivers of both kinds.

    Args:
        seed: Determines the messages.
    """

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        experiments = setups()
        servers: list[Receiver] = [Server(prepared) for prepared in experiments.values()]
        devices: list[Receiver] = [
            Device(experiments[name], downlink)
            for name in ("auto float32", "seeded float32", "common float32", "long", "marina")
            for downlink in DOWNLINKS
        ]
        common = {"kind": "random-sparsification", "keep": 9, "index": "common"}
        for bits in (1, 2, 16):
            devices += UpdatedDevice(common, bits=bits), UpdatedDevice(common, bits=bits, keep=7)
            devices.append(UpdatedDevice({"kind": "identity"}, bits=bits))
        self._sides = [_Side(servers), _Side(devices)]
        self.outcomes = {side.name: Outcomes() for side in self._sides}

    def run(self, messages: int) -> None:
        """Send messages, three of four to servers.

        Raises:
            AssertionError: One had an invalid effect.
        """
        for _ in range(messages):
            side = self._sides[self._rng.random() > 0.75]
            receiver, mutated = side.draw(self._rng)
            try:
                outcome = receiver.take(mutated, self._rng)
            except Exception as error:
                sent = [data.hex() for data in mutated]
                raise AssertionError(
                    f"{error!r} from a {side.name} that was sent {sent}"
                ) from error
            if outcome == "accepted":
                self.outcomes[side.name].accepted += 1
            else:
                reason = DETAILS.sub("#", outcome)
                self.outcomes[side.name].reasons[reason] += 1


class _Side:
    """The receivers of one kind, and the fields of their honest messages."""

    def __init__(self, receivers: Sequence[Receiver]) -> None:
        self.name = receivers[0].name
        self._sent: list[tuple[Receiver, Messages, int, Nodes]] = [
            (receiver, messages, place, parse(message, receiver.event.DESCRIPTOR))
            for receiver in receivers
            for messages in (*receiver.honest, *receiver.honest[:2] * 4)
            for place, message in enumerate(messages)
        ]
        self._pool = pool_of([nodes for *_, nodes in self._sent])

    def draw(self, rng: random.Random) -> tuple[Receiver, Messages]:
        """Messages of which one is mutated, and their receiver."""
        receiver, messages, place, nodes = rng.choice(self._sent)
        for _ in range(rng.choice((1, 1, 1, 2, 3))):
            nodes = mutated_fields(nodes, self._pool, rng)
        data = write(nodes)
        if rng.random() < 0.1:
            data = broken(data, rng.choice(receiver.honest)[0], rng)
        if data and rng.random() < 0.1:
            return receiver, in_chunks(receiver, data)
        return receiver, [*messages[:place], data, *messages[place + 1 :]]


def _are_finite(replies: Replies) -> bool:
    """Return True if the accepted vectors are finite, in whichever form they were collected."""
    vectors = replies.updates.collector.take(sorted(replies.cohort.accepted))
    if isinstance(vectors, MaskedVectors):
        vectors = vectors.values
    if isinstance(vectors, SparseVectors):
        return all(np.isfinite(row.values).all() for row in vectors.rows)
    return bool(np.isfinite(vectors.rows[:, :]).all())


def _experiment(compressor: Any, dimension: int = SHORT, **changes: Any) -> PreparedRun:
    problem = {"kind": "linear-regression", "dimension": dimension}
    return small(compressor=compressor, problem=problem, **changes)


def _next_plan(base: RoundPlan, prepared: PreparedRun, downlink: Downlink) -> RoundPlan:
    """The plan after `base`, with a model of which half has changed."""
    permutation = permutation_of(base)
    coding = prepared.experiment.coding
    own = downlink.permutation == "own"
    return replace(
        base,
        round=base.round + 1,
        plan_id=base.plan_id ^ 1,
        model=np.arange(len(base.model), dtype=np.float64) % 2,
        permutation=None if own else permutation,
        subsets=coding.subsets(base.tasks, permutation) if own else None,
        last_accepted=None
        if base.last_accepted is None
        else tuple(LastAccepted(i % 2, i * 2**29) for i in range(5)),
    )


def _limit_growth(size: int) -> None:
    """Limit the address space to its current size and `size` more bytes."""
    import resource  # the tests import this module on Windows too

    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[0])
    used = pages * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + size, used + size))


def _main() -> None:
    import resource

    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--messages", type=int, default=10**6)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    fuzz = Fuzz(options.seed)
    fuzz.run(WARM)
    _limit_growth(MAX_GROWTH)
    start = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    begun = time.perf_counter()
    for sent in range(0, options.messages, REPORT):
        fuzz.run(count := min(REPORT, options.messages - sent))
        rate = (sent + count) / (time.perf_counter() - begun)
        print(f"{sent + count} messages, {rate:.0f} a second", flush=True)
    grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - start
    for name, each in fuzz.outcomes.items():
        print(f"\n{name}: {each.accepted} accepted, {each.rejected} rejected for these reasons")
        for reason, count in each.reasons.most_common():
            print(f"{count:>9} {reason}")
    print(f"\nat most {grown / 1024:.1f} MB more memory than after the first {WARM}")


if __name__ == "__main__":
    _main()
