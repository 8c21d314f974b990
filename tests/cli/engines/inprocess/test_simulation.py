"""A simulation has the same models and byte counts as a run that exchanges wire messages."""

import random
from collections.abc import Mapping, Sequence
from typing import Any

import pytest
from support.samples import tables

from comlad.algorithms.attacks._reversed import SignFlip
from comlad.errors import ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import device_messages
from comlad.rounds.plan import Assignment
from comlad.rounds.roles import process_groups
from comlad.rounds.states import StateHistory
from comlad.wire.arrays import encode_dataset
from comlad.wire.control import parse_response
from comlad.wire.replies import reply_messages
from comlad.wire.welcome import decode_welcome
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_device.connection.round_decoder import ModelCopy, RoundDecoder
from comlad_server.coordinator import inputs
from comlad_server.ledger.accounts import Direction
from comlad_server.ledger.byte_count import OutgoingMessage
from comlad_server.ledger.downloads import DownloadPurposes
from comlad_server.network.connections.welcome import encode_welcome
from comlad_server.records.round_record import Participation
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.inbox import is_empty_reply
from comlad_server.training.round_phases import ClosedRound, OpenRound
from comlad_server.training.session import Session

ROUNDS = 4
QUANTIZED = ("qsgd", "terngrad", "natural", "scaled-sign", "stochastic-quantization", "identity")
DOWNLINKS: tuple[dict[str, Any], ...] = (
    {},
    {"delta": True},
    {"delta": True, "dtype": "float16"},
    {"bits": 2},
    {"bits": 16, "keep": 0.1},
)
ESTIMATORS: tuple[dict[str, Any], ...] = (
    *[{"kind": "plain", "biased": True}] * 4,
    {"kind": "ef21", "start": "warm"},
    {"kind": "byz-vr-dm21"},
    {"kind": "byz-vr-marina"},
)


def random_experiment(rng: random.Random) -> PreparedRun:
    while True:
        count = rng.choice((3, 5, 8, 12, 260))
        byzantine = rng.randint(0, (count - 1) // 3)
        sparse: dict[str, Any] = {
            "kind": "random-sparsification",
            "keep": rng.choice((1, 0.05, 0.3, 1.0)),
            "index": rng.choice(("auto", "auto", "seeded", "common")),
            "dtype": rng.choice(("float32", "float64", "float16")),
        }
        kind = rng.choice(QUANTIZED)
        quantized = {"kind": kind, "levels": 5} if kind == "qsgd" else {"kind": kind}
        drawn = {"per_round": rng.randint(2, count)} if rng.random() < 0.4 else {}
        changes = {
            "devices": {"count": count, "byzantine": byzantine, "too_few": "skip"} | drawn,
            "problem": {"kind": "quadratic", "dimension": rng.choice((1, 6, 100, 3000))},
            "coding": {"kind": "cyclic", "load": rng.randint(1, 3)},
            "compressor": rng.choice((sparse, quantized, [sparse, quantized])),
            "estimator": rng.choice(ESTIMATORS),
            "aggregator": {"kind": rng.choice(("mean", "median", "trimmed-mean"))},
            "downlink": {
                **rng.choice(DOWNLINKS),
                "permutation": rng.choice(("broadcast", "own")),
            },
        }
        try:
            return prepare(
                read_experiment(tables(seed=rng.randint(0, 99), rounds=ROUNDS, **changes))
            )
        except ConfigError:  # incompatible components
            continue


class Process:
    """A device process, without its connection."""

    def __init__(self, prepared: PreparedRun, devices: tuple[int, ...], *, byzantine: bool) -> None:
        data = prepared.data.train
        welcome = encode_welcome(prepared, devices, encode_dataset(data).digest())
        decoded = decode_welcome(parse_response(welcome).welcome)
        self.devices = devices
        self.group = decoded.group(dict(data), SignFlip() if byzantine else None)
        copy = (
            ModelCopy(decoded, self.group.method.local.objective) if decoded.downlink_bits else None
        )
        self.decoder = RoundDecoder(decoded, self.group.method.local.objective.dtype, copy)
        self.history = StateHistory()
        self.model_id = copy.id if copy else None

    def reply(
        self, opened: OpenRound, missing: frozenset[int], downloads: DownloadPurposes
    ) -> list[bytes]:
        """The messages of the reply to a round; none if no device participates."""
        if opened.plan.slots_for(self.devices) == ():
            return []
        purpose = downloads.begin(self.devices, opened.broadcast, self.model_id)

        def count(message: OutgoingMessage) -> None:
            message._replace(purpose=purpose).add_to(opened.byte_count)

        sent = opened.broadcast.messages(self.devices, self.model_id, count)
        (assignment,) = [self.decoder.decode(message) for message, _ in sent]
        assert isinstance(assignment, Assignment)
        self.model_id = opened.broadcast.model_id
        asked = self.group.select_slots(assignment.slots)
        before, _ = self.history.states_before(assignment, asked.devices, asked.method.state)
        payloads, after = device_messages(asked, assignment, before)
        self.history.add(assignment, asked.devices, asked.method.state, before, after)
        replies = [
            None if device in missing else payload
            for device, payload in zip(asked.devices, payloads, strict=True)
        ]
        return list(reply_messages(assignment, replies))


def run_round(
    session: Session, processes: Sequence[Process], missing: frozenset[int], rng: random.Random
) -> ClosedRound:
    opened = session.open_round()
    replies = {
        process.devices: process.reply(opened, missing, session.downloads) for process in processes
    }
    order = rng.sample(list(replies), len(replies))
    for stream, data in [(each, sent) for each in order for sent in replies[each]]:
        if is_empty_reply(data):
            opened.byte_count.add_message(Direction.UP, [stream], len(data))
        else:
            assert not opened.inbox.receive(stream, data)
    closed = session.close_round(opened)
    session.progress.record(closed)
    return closed


def byte_table(closed: ClosedRound) -> Mapping[str, Any]:
    """The counted bytes. The uplink's framing is left out: the number of chunks may differ."""
    byte_count = closed.opened.byte_count
    return {"purposes": byte_count.accounts(), "framing": byte_count.framing()["down"]}


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(i, marks=pytest.mark.long) for i in range(2, 40))]
)
def test_has_the_models_and_bytes_of_a_simulation(seed: int) -> None:
    rng = random.Random(seed)
    prepared = random_experiment(rng)
    devices = range(prepared.experiment.devices.count)
    per_process = rng.choice((1, 2, 5)) if len(devices) < 256 else 60
    participation = [
        Participation(missing=frozenset(device for device in devices if rng.random() < share))
        for share in (0, 0.2, 0, 0.4)
    ]
    simulation = Simulation(prepared, per_process=per_process, participation=participation)
    session = Session(prepared)
    honest, byzantine = process_groups(
        prepared.experiment.devices, prepared.experiment.seed, per_process
    )
    processes = [
        *(Process(prepared, group, byzantine=False) for group in honest),
        *(Process(prepared, group, byzantine=True) for group in byzantine),
    ]
    session.coordinator.handle(inputs.DevicesReady([process.devices for process in processes]))

    for away in participation:
        simulated = simulation.run_round()
        simulation.record(simulated)
        closed = run_round(session, processes, away.missing, rng)

        assert closed.outcome == simulated.outcome
        assert closed.state.model.tobytes() == simulated.state.model.tobytes()
        assert byte_table(closed) == byte_table(simulated)
