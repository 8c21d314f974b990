"""FedBuff (Nguyen et al., AISTATS 2022, Algorithms 1 and 2), a baseline on the simulated clock.

Every device trains continuously, and receives the current model as soon as it has replied. The
server steps whenever K updates have arrived, from whichever devices, so a fast device may supply
several. An update that is τ steps stale is divided by (1 + τ)^`staleness_exponent`; the paper
uses 0.5. With the mean as the aggregator, the server steps along the buffer's sum divided by K.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from typing import Annotated, Any

import numpy as np

from comlad.aggregation import Context, UsesTrustedDevice
from comlad.coding import DecodableCoding
from comlad.config import PositiveInt, Validated, error_context, invalid, read_fields
from comlad.datasets import weights_by_samples
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS, Vector
from comlad.experiment import Experiment, Prepared, read_experiment
from comlad.method import Skipped
from comlad.network import Delivery, Timeline
from comlad.rng import RandomStream, run_generator
from comlad.rounds import (
    DeviceState,
    ServerState,
    byzantine_devices,
    device_messages,
    is_omniscient,
    overheard,
    plan_round,
    with_cache_view,
)
from comlad.runs import model_sha256
from comlad.wire import Broadcast, reply_size
from comlad_lab.study._run_result import RunResult
from comlad_server.result_files import versions

FEDBUFF_WARNING = (
    "FedBuff is only a baseline, and is not Byzantine-robust: fast attackers can fill its buffer, "
    "which defeats any aggregator; use devices.max_staleness to give each device one vote"
)


@dataclass(frozen=True, slots=True)
class FedBuff(Validated):
    """The key `fedbuff` of a study's experiment. A round is one step of the server."""

    buffer: PositiveInt = 10  # K
    staleness_exponent: Annotated[float, lambda x: 0 <= x <= 10, "must be between 0 and 10"] = 0.5

    def tolerated(self, experiment: Experiment) -> int:
        """F for the aggregator: that of the run, but less than half of the buffer."""
        return min(experiment.devices.tolerated, (self.buffer - 1) // 2)

    def check(self, experiment: Experiment, engine: str) -> None:
        """Raise ConfigError if the experiment has a setting that FedBuff would ignore."""
        devices = experiment.devices
        network = experiment.network
        count = experiment.devices.count
        if network is None or engine != "inprocess":
            message = 'requires the simulated clock: a [network] table and engine = "inprocess"'
            raise ConfigError(message, code="conflict")
        keys = "max_staleness", "grace", "deadline_s", "quorum", "per_round", "redraw"
        plain = type(devices)(count)
        conflicts = {f"devices.{x}": getattr(devices, x) != getattr(plain, x) for x in keys} | {
            "[audit]": experiment.audit is not None,
            "[privacy]": experiment.privacy is not None,
            "local.budget_s": experiment.local.budget_s is not None,
            "evaluation.patience": experiment.evaluation.patience is not None,
            "downlink.bits": experiment.downlink.bits is not None,
            "downlink.delta": experiment.downlink.delta,
            "network.absences": any(each.absences for each in network.computers(count, 0)),
            "sample weights": weights_by_samples(experiment.problem),
            "a gradient code": isinstance(experiment.coding, DecodableCoding),
            "a trusted device": isinstance(experiment.aggregator.rule, UsesTrustedDevice),
        }
        kind = ESTIMATORS.kind_of(experiment.estimator)
        conflicts[f"the estimator {kind}"] = kind not in ("plain", "momentum")
        for name in filter(conflicts.get, conflicts):
            raise ConfigError(f"cannot be combined with {name}; remove it", code="conflict")
        experiment.aggregator.check(self.buffer, self.tolerated(experiment))


def read_variant(
    tables: Mapping[str, Any], directory: Path, engine: str
) -> tuple[Experiment, FedBuff | None]:
    experiment = read_experiment({k: v for k, v in tables.items() if k != "fedbuff"}, directory)
    if (table := tables.get("fedbuff")) is None:
        return experiment, None
    if not isinstance(table, Mapping):
        raise invalid("fedbuff", table, "must be a table, as in { buffer = 10 }", code="wrong-type")
    with error_context("[fedbuff]"):
        settings = read_fields(FedBuff, table)
        settings.check(experiment, engine)
    return experiment, settings


@np.errstate(over="ignore", invalid="ignore")
def run_fedbuff(prepared: Prepared, settings: FedBuff) -> RunResult:
    """Train with FedBuff. The run fails if it diverges, or if all devices stop replying."""
    if len(prepared.method.initial_buffers):
        raise ConfigError("[fedbuff] does not support BatchNorm; use GroupNorm", code="conflict")
    experiment = prepared.experiment
    size = settings.buffer
    model = prepared.initial_model()
    devices = _Devices(prepared)
    state = ServerState(0, model)
    skipped = 0
    failure = None
    points = [(0, prepared.evaluate(model), 0, 0.0, 0)]
    while state.round < experiment.rounds and failure is None:
        if len(buffer := devices.collect(state, size)) < size:
            failure = f"round {state.round}: no device replied"
            break
        exponent = settings.staleness_exponent
        round = state.round
        vectors = np.array([vector / (1 + round - sent) ** exponent for sent, vector in buffer])
        rng = run_generator(experiment.seed, RandomStream.AGGREGATION, round)
        context = Context(settings.tolerated(experiment), rng, previous=state.aggregate)
        aggregate = experiment.aggregator(vectors, context)
        step = prepared.method.optimizer(
            state.model, aggregate, None, round=round, state=state.step_state, may_overwrite=False
        )
        state = replace(state, round=round + 1)
        if isinstance(step, Skipped):
            skipped += 1
        else:
            state = replace(state, model=step.model, step_state=step.state, aggregate=aggregate)
        if prepared.evaluation.is_due(state.round, experiment.rounds):
            up, down = (way["message"] for way in devices.bytes.values())
            metrics = prepared.evaluate(state.model)
            points.append((state.round, metrics, up, devices.now, up + down))
            if metrics.get("loss", 0.0) is None:
                failure = f"diverged: the loss is not finite after round {round}"
    return RunResult.of_curve(
        points,
        bytes=devices.bytes,
        devices=size,
        model_sha256=model_sha256(state.model),
        skipped=skipped,
        failure=failure,
        is_simulated=True,
        versions={**versions(), "numpy": np.__version__},
    )


class _Devices:
    """The devices of a run, each of which is sent a new model as soon as it has replied."""

    def __init__(self, prepared: Prepared) -> None:
        assert prepared.fleet is not None
        self._method = prepared.method
        self._fleet = prepared.fleet
        self._group = prepared.device_group()
        self._timeline = Timeline(prepared.fleet)
        self._byzantine = byzantine_devices(prepared.experiment.devices, self._fleet.seed)
        self.now = 0.0
        self._models_sent = 0
        self.bytes = {way: {"payload": 0, "message": 0} for way in ("up", "down")}
        self._idle = [*self._group.devices]
        self._arrived = list[int]()
        self._states: dict[int, DeviceState] = {}  # after each device's latest arrived reply
        self._rounds: dict[int, int] = {}  # the round of each honest device's latest arrived reply
        self._replies: dict[int, tuple[int, Vector | None, DeviceState | None]] = {}

    def collect(self, state: ServerState, size: int) -> list[tuple[int, Vector]]:
        """Fill a buffer with updates and their rounds; it stays short if no device replies."""
        buffer = list[tuple[int, Vector]]()
        silent = list[int]()
        while len(buffer) < size:
            while self._idle:
                self._send(self._idle.pop(0), state)
            if not self._arrived:
                if not self._timeline.exchanges:
                    break
                self.now, processes = self._timeline.next_replies(inf)
                self._arrived += [device for (device,) in processes]
            round, vector, after = self._replies.pop(device := self._arrived.pop(0))
            if vector is None:  # it waits for the next step, or it could stop the clock
                silent.append(device)
                continue
            buffer.append((round, vector))
            self._idle.append(device)
            self._states |= {} if after is None else {device: after}
            self._rounds |= {} if device in self._byzantine else {device: round}
        self._idle += silent
        return buffer

    def _send(self, device: int, state: ServerState) -> None:
        # A device may get one model twice, so its random draws follow the number of models sent.
        method = self._method
        fleet = self._fleet
        group = self._group
        plan = plan_round(method, replace(state, round=self._models_sent))
        self._models_sent += 1
        if is_omniscient(group) and device in self._byzantine:
            staleness = {i: state.round - self._rounds[i] for i in sorted(self._rounds)}
            group = with_cache_view(group, self._states, staleness)
        elif is_omniscient(group):
            group = overheard(group)
        assignment = plan.assignment_for([device])
        (payload,), after = device_messages(group.of_slots([device]), assignment, self._states)
        vector = np.empty(method.width, method.dtype)
        if payload is not None:
            payload.write_to(vector)
            self.bytes["up"]["payload"] += len(payload.value_bytes) + len(payload.index_bytes)
        is_valid = payload is not None and np.isfinite(vector).all()
        self._replies[device] = state.round, vector if is_valid else None, after.get(device)
        down = Broadcast(plan, method.downlink.settings, None).size((device,), None)
        up = reply_size(plan, [payload])
        self.bytes["up"]["message"] += up
        self.bytes["down"]["message"] += down
        self.bytes["down"]["payload"] += plan.model.nbytes
        if device in self._byzantine and fleet.network.attackers == "first":
            self._arrived.append(device)
        else:
            seconds = fleet.step_seconds(plan.round)[device] * fleet.steps
            self._timeline.start((device,), Delivery(self.now, seconds, up), down)
