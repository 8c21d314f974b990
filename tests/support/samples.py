"""A small experiment for many tests, its first plan and the payloads of its devices."""

import atexit
import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from functools import cache, partial
from tempfile import mkdtemp
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from numpy.random import PCG64, Generator
from numpy.typing import NDArray

from comlad import save_initial
from comlad.algorithms.aggregation import Context, Rows
from comlad.algorithms.attacks import Attack
from comlad.algorithms.compression import (
    NO_ATTACHMENTS,
    Attachments,
    Draws,
    Payload,
    encode_indices,
)
from comlad.errors import ConfigError
from comlad.experiment.secrets import secrets_of
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.attacker import device_group
from comlad.rounds.device import DeviceGroup, device_messages
from comlad.rounds.plan import RoundPlan, ServerState
from comlad.v1 import training_pb2 as pb
from comlad_server.coordinator import inputs
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.inbox import Inbox
from comlad_server.training.replies import Replies
from comlad_server.training.round import RoundOutcome, aggregate_and_step, plan_round
from comlad_server.training.stages.aggregator import RoundAggregator
from comlad_server.training.stages.vectors import LazyVectors, MaskedVectors, SparseVectors
from support.overrides import with_assignments

# The same examples in every run, without time limits.
repeatable = settings(
    derandomize=True, deadline=None, database=None, suppress_health_check=[HealthCheck.too_slow]
)

# Any text that UTF-8 can encode, which excludes only surrogates. For a plain `st.text()`,
# Hypothesis finds that out by encoding every character, which takes seconds in a new checkout.
texts = st.text(st.characters(exclude_categories=["Cs"]))


def dense_payload(values: NDArray[Any]) -> Payload:
    return Payload(values, values.tobytes())


def sparse_payload(dimension: int, indices: Any, values: NDArray[Any]) -> Payload:
    return Payload(values, values.tobytes(), indices, encode_indices(indices, dimension))


# The compressor that sends float64 gradients unchanged.
FLOAT64 = {"kind": "identity", "dtype": "float64"}
# A valid payload for the experiment of `small()`.
GOOD = sparse_payload(6, np.array([0, 2, 3, 5]), np.ones(4, np.float32))


def fresh_rng(seed: int = 0) -> Generator:
    return np.random.default_rng(seed)


class InOrder(Generator):
    """Permutations are the identity, so that ties are resolved in favor of the first vector."""

    def __init__(self) -> None:
        super().__init__(PCG64(0))

    def permutation(self, x: Any, axis: int = 0) -> Any:
        return np.arange(x)


def context(f: int, seed: int = 0) -> Context:
    """The context of an aggregator: f and a random generator."""
    return Context(f, fresh_rng(seed))


def draws(seed: int = 0, mask_key: bytes = b"") -> Draws:
    """The random draws of a compressor."""
    return Draws(partial(fresh_rng, seed), mask_key)


def permutation_of(plan: RoundPlan) -> NDArray[np.intp]:
    """p_t of a plan that sends it."""
    assert plan.permutation is not None
    return plan.permutation


def tables(*assignments: str, **changes: Any) -> dict[str, Any]:
    """The tables of an experiment: five devices, one of them Byzantine, and Q = 6.

    Args:
        assignments: Changes of single keys, as for `--set`.
        changes: Replace whole tables; None: without this table.
    """
    small: dict[str, Any] = {
        "name": "small",
        "seed": 1,
        "rounds": 3,
        "devices": {"count": 5, "byzantine": 1},
        "problem": {"kind": "linear-regression", "dimension": 6},
        "coding": {"kind": "cyclic", "load": 2},
        "estimator": {"kind": "plain", "biased": True},  # any compressor will do
        "compressor": {"kind": "random-sparsification", "keep": 4},
        "aggregator": {"kind": "trimmed-mean", "trim": 1},
        "attack": {"kind": "sign-flip"},
        "step": {"learning_rate": 1e-4},
    } | changes
    given = {key: value for key, value in small.items() if value is not None}
    return with_assignments(given, assignments)


def small(*assignments: str, **changes: Any) -> PreparedRun:
    """The experiment of `tables`, with its data."""
    return prepare(read_experiment(tables(*assignments, **changes)))


def script_problem(weights: str = "equal", dimension: int = 6) -> dict[str, Any]:
    """The [problem] table of devices that have their own data. The initial model is 0."""
    return {"kind": "script", "initial": _initial_file(dimension), "weights": weights}


@cache
def _initial_file(dimension: int) -> str:
    directory = mkdtemp(prefix="comlad-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    path = os.path.join(directory, "initial.safetensors")
    save_initial({"weights": np.zeros(dimension)}, path)
    return path


# The built-in estimators that audits accept. The server keeps the momentum of rosdhb.
STATELESS_ESTIMATORS = ("plain", "rosdhb")


def with_estimator(kind: str) -> dict[str, Any]:
    """The tables that `small` needs for any built-in estimator."""
    common = {"kind": "random-sparsification", "keep": 4, "index": "common"}
    return {"estimator": {"kind": kind}, "compressor": common}


def exchanging(*assignments: str, **changes: Any) -> dict[str, Any]:
    """The tables of five honest devices with the sparseloco preset and Q = 200; see `tables`."""
    optimizer = {"kind": "sgd", "learning_rate": 0.01, "momentum": 0.5}
    chosen = dict.fromkeys(["coding", "estimator", "compressor", "aggregator", "attack", "step"])
    own = {
        "devices": {"count": 5},
        "problem": {"kind": "least-squares", "samples": 53, "dimension": 200},
        "local": {"steps": 3, "optimizer": optimizer},
        "preset": "sparseloco",
    }
    return tables(*assignments, **chosen | own | changes)


def uncompressed(*assignments: str, **changes: Any) -> PreparedRun:
    """The same experiment with dense replies in float64."""
    return small(*assignments, **{"compressor": FLOAT64, **changes})


def with_dense_aggregator(prepared: PreparedRun) -> PreparedRun:
    """The same run with the aggregator stage that collects a dense matrix."""
    stage = prepared.method.aggregator
    copy = replace(prepared)
    assert type(stage) is not RoundAggregator
    settings = {each.name: getattr(stage, each.name) for each in fields(RoundAggregator)}
    vars(copy)["method"] = replace(prepared.method, aggregator=RoundAggregator(**settings))
    return copy


def custom_group(
    prepared: PreparedRun,
    attack: Attack | None = None,
    devices: Sequence[int] | None = None,
    *,
    has_secrets: bool = True,
    objective: Any = None,
    **stages: Any,
) -> DeviceGroup:
    """The devices of a process (default: all), with a different attack, objective or stages.

    Without an attack all devices are honest. Without the secrets all devices always attack.
    """
    if objective is not None:
        stages["local"] = replace(prepared.method.local, objective=objective)
    method = replace(prepared.method, **stages)
    secrets = secrets_of(prepared.experiment)
    keys = {device: secrets.keys[device] for device in devices or range(method.device_count)}
    options = prepared.experiment.attack_options
    return device_group(method, keys, attack, options, secrets if has_secrets else None)


def config_error(invalid: Mapping[str, Any]) -> str:
    """The message of the ConfigError for an invalid experiment."""
    with pytest.raises(ConfigError) as caught:
        prepare(read_experiment(invalid))
    return str(caught.value)


def initial_state(prepared: PreparedRun) -> ServerState:
    model = prepared.initial_model()
    return ServerState(0, model, sent=prepared.method.downlink.start(model, {}))


def first_plan(prepared: PreparedRun) -> RoundPlan:
    return plan_round(prepared.method, initial_state(prepared))


def replies_to(prepared: PreparedRun, plan: RoundPlan) -> Replies:
    """The empty replies to a plan."""
    if plan.participants is not None:  # a test may have chosen them by hand
        devices = replace(prepared.experiment.devices, per_round=len(plan.participants))
        prepared = replace(prepared, experiment=replace(prepared.experiment, devices=devices))
    coordinator = prepared.coordinator()
    coordinator.open(plan.round, candidates=plan.participants)
    return Replies(prepared.method, plan, coordinator)


def payloads_for(prepared: PreparedRun, plan: RoundPlan) -> tuple[Payload, ...]:
    """The payload of every device, in the order of their ids."""
    group = prepared.device_group()
    payloads, _ = device_messages(group, plan.assignment_for(group.devices), {})
    sent = tuple(payload for payload in payloads if payload is not None)
    assert len(sent) == len(payloads), "a device sends no reply"
    return sent


def open_inbox(prepared: PreparedRun) -> tuple[Inbox, RoundPlan, ByteCount]:
    """The inbox of the first round, its plan and its byte count."""
    plan = first_plan(prepared)
    counted = ByteCount(prepared.experiment.devices.count)
    return Inbox(replies_to(prepared, plan), counted), plan, counted


def rejections_of(inbox: Inbox, stream: tuple[int, ...], data: bytes) -> list[pb.Rejection]:
    """Receive a message; returns the Rejections that the device gets."""
    return [pb.TrainResponse.FromString(each).rejection for each in inbox.receive(stream, data)]


def reject(inbox: Inbox, stream: tuple[int, ...], data: bytes) -> pb.Rejection:
    """Receive a message that gets one Rejection."""
    (rejection,) = rejections_of(inbox, stream, data)
    return rejection


def dense(payload: Payload, dimension: int = 6) -> NDArray[np.float64]:
    """The vector of a payload; `dimension` is that of a sparse one, by default as in `small()`."""
    row = np.zeros(len(payload.values) if payload.indices is None else dimension)
    payload.write_to(row)
    return row


def kept_indices(payload: Payload) -> list[int]:
    assert payload.indices is not None
    return list(payload.indices.tolist())


def accept(
    replies: Replies,
    device: int,
    values: bytes | memoryview,
    indices: bytes,
    attached: Attachments = NO_ATTACHMENTS,
) -> None:
    """Accept a single reply, or raise the error that `accept_all` finds."""
    errors = replies.accept_all([(device, values, indices)], [attached])
    if errors:
        raise errors[0]


def accepted_vectors(replies: Replies) -> dict[int, NDArray[Any]]:
    """The vectors for the aggregator by device id; they are taken from the replies."""
    devices = sorted(replies.cohort.accepted)
    method = replies.method
    vectors = replies.updates.collector.take(devices)
    assert not isinstance(vectors, MaskedVectors)
    if isinstance(vectors, SparseVectors):
        vectors = LazyVectors(Rows(vectors.rows, method.width, method.dtype))
    return dict(zip(devices, vectors.rows[:, :], strict=True))


def close_with(
    prepared: PreparedRun,
    plan: RoundPlan,
    state: ServerState,
    payloads: Mapping[int, Payload],
    rejected: int = 0,
    *,
    samples: Mapping[int, int] | None = None,
    measure: bool = False,
) -> tuple[ServerState, RoundOutcome]:
    """Close a round with these replies, and reject this number of other devices' replies."""
    replies = replies_to(prepared, plan)
    for device, payload in payloads.items():
        accept(replies, device, payload.value_bytes, payload.index_bytes)
    for device in sorted(replies.cohort.missing)[:rejected]:
        replies.coordinator.handle(inputs.ReplyRejected(device, "malformed"))
    replies.coordinator.handle(inputs.Claimed(samples or {}))
    return aggregate_and_step(
        state, replies, replies.coordinator.close(), measure_distances=measure
    )


def name_of(table: Mapping[str, Any]) -> str:
    """The id of a test case for a configured component."""
    # A command contains paths, which differ between machines.
    shown = {key: value for key, value in table.items() if key not in ("kind", "command")}
    parameters = ",".join(f"{key}={value}" for key, value in shown.items())
    return f"{table['kind']}({parameters})"
