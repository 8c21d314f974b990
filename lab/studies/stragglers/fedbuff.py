"""FedBuff (Nguyen et al., AISTATS 2022, Algorithms 1 and 2), a baseline on the simulated clock.

Every device trains continuously, and receives the current model as soon as it has replied. The
server steps whenever K updates have arrived, from whichever devices, so a fast device may supply
several. An update that is τ steps stale is divided by (1 + τ)^`staleness_exponent`; the paper
uses 0.5. With the mean as the aggregator, the server steps along the buffer's sum divided by K.

A study selects it with `simulator = { kind = "fedbuff.py:FedBuff", buffer = 10 }`.
"""

from dataclasses import dataclass, replace
from math import inf
from typing import Annotated, NamedTuple

import numpy as np

from comlad.algorithms.aggregation import Context, UsesTrustedDevice
from comlad.algorithms.coding import DecodableCoding
from comlad.algorithms.estimators import ESTIMATORS, Vector
from comlad.config import PositiveInt, Validated
from comlad.errors import ConfigError
from comlad.experiment import Experiment
from comlad.problems.datasets import weights_by_samples
from comlad.rng import RandomStream, server_generator
from comlad.rounds import (
    DeviceState,
    ServerState,
    byzantine_devices,
    device_messages,
    is_omniscient,
    with_cache_view,
    with_recorded_updates,
)
from comlad_lab.engines.inprocess import Delivery, Timeline
from comlad_lab.study import CurvePoint, RunResult
from comlad_server.messages import Broadcast, reply_size
from comlad_server.records import model_sha256
from comlad_server.rounds import plan_round
from comlad_server.setup import PreparedRun
from comlad_server.stages import Skipped

# The keys of [devices] that configure synchronous rounds.
_ROUND_KEYS = ("max_staleness", "grace", "deadline_s", "quorum", "per_round", "redraw")

_WARNING = (
    "FedBuff is only a baseline, and is not Byzantine-robust: fast attackers can fill its buffer, "
    "which defeats any aggregator; use devices.max_staleness to give each device one vote"
)


class _InFlight(NamedTuple):
    """A reply that a device has computed, but that the server has not yet taken."""

    round: int  # of the model that the device received
    vector: Vector | None  # None if the device sends nothing, or non-finite values
    device_state: DeviceState | None


@dataclass(frozen=True, slots=True)
class FedBuff(Validated):
    """The FedBuff simulator. A round is one step of the server.

    Args:
        buffer: The number of updates per step, K in the paper.
        staleness_exponent: The exponent of the factor that scales down stale updates.
    """

    buffer: PositiveInt = 10
    staleness_exponent: Annotated[float, lambda x: 0 <= x <= 10, "must be between 0 and 10"] = 0.5

    def check(self, experiment: Experiment) -> None:
        """Raise ConfigError if the experiment has a setting that FedBuff would ignore."""
        if experiment.network is None:
            raise ConfigError("requires the simulated clock: a [network] table", code="conflict")
        for name, is_used in _unsupported_settings(experiment).items():
            if is_used:
                raise ConfigError(f"cannot be combined with {name}; remove it", code="conflict")
        experiment.aggregator.check(self.buffer, self._tolerated(experiment))

    def warnings(self) -> list[str]:
        return [_WARNING]

    @np.errstate(over="ignore", invalid="ignore")
    def __call__(self, prepared: PreparedRun) -> RunResult:
        """Train with FedBuff. The run fails if it diverges, or if all devices stop replying."""
        if len(prepared.method.initial_buffers):
            raise ConfigError("FedBuff does not support BatchNorm; use GroupNorm", code="conflict")

        rounds = prepared.experiment.rounds
        state = ServerState(0, prepared.initial_model())
        devices = _AsynchronousDevices(prepared)
        points = [CurvePoint(rounds=0, metrics=prepared.evaluate(state.model))]
        skipped = 0
        failure = None
        verdict = ""

        for round in range(rounds):
            updates = devices.collect(state, self.buffer)
            if len(updates) < self.buffer:
                failure = f"round {round}: no device replied"
                break

            stepped = self._step(prepared, state, updates)
            if stepped is None:
                skipped += 1
            else:
                state = stepped
            state = replace(state, round=round + 1)

            if prepared.evaluation.is_due(state.round, rounds):
                metrics = prepared.evaluate(state.model)
                uplink = devices.bytes["up"]["message"]
                traffic = uplink + devices.bytes["down"]["message"]
                points.append(
                    CurvePoint(state.round, metrics, uplink, seconds=devices.now, traffic=traffic)
                )
                if metrics.get("loss", 0.0) is None:
                    failure = f"diverged: the loss is not finite after round {round}"
                    verdict = "diverged"
                    break

        return RunResult.of_curve(
            points,
            bytes=devices.bytes,
            devices=self.buffer,
            model_sha256=model_sha256(state.model),
            skipped=skipped,
            failure=failure,
            verdict=verdict,
            is_simulated=True,
        )

    def _step(
        self, prepared: PreparedRun, state: ServerState, updates: list[tuple[int, Vector]]
    ) -> ServerState | None:
        """Aggregate a full buffer and update the model; None if the optimizer skips the step."""
        experiment = prepared.experiment
        scaled = []
        for model_round, vector in updates:
            staleness = state.round - model_round
            scaled.append(vector / (1 + staleness) ** self.staleness_exponent)

        rng = server_generator(experiment.seed, RandomStream.AGGREGATION, state.round)
        context = Context(self._tolerated(experiment), rng, previous=state.aggregate)
        aggregate = experiment.aggregator(np.array(scaled), context)

        step = prepared.method.optimizer(
            state.model,
            aggregate,
            None,
            round=state.round,
            state=state.step_state,
            may_overwrite=False,
        )
        if isinstance(step, Skipped):
            return None
        return replace(state, model=step.model, step_state=step.state, aggregate=aggregate)

    def _tolerated(self, experiment: Experiment) -> int:
        """The aggregator's f: that of the experiment, but less than half of the buffer."""
        return min(experiment.devices.tolerated, (self.buffer - 1) // 2)


def _unsupported_settings(experiment: Experiment) -> dict[str, bool]:
    """For each setting that FedBuff does not support, whether the experiment uses it."""
    assert experiment.network is not None
    devices = experiment.devices
    defaults = type(devices)(devices.count)
    computers = experiment.network.computers(devices.count)
    estimator = ESTIMATORS.kind_of(experiment.estimator)

    round_settings = {
        f"devices.{key}": getattr(devices, key) != getattr(defaults, key) for key in _ROUND_KEYS
    }
    return round_settings | {
        "[audit]": experiment.audit is not None,
        "[privacy]": experiment.privacy is not None,
        "local.budget_s": experiment.local.budget_s is not None,
        "evaluation.patience": experiment.evaluation.patience is not None,
        "downlink.bits": experiment.downlink.bits is not None,
        "downlink.delta": experiment.downlink.delta,
        "network.absences": any(computer.absences for computer in computers),
        "sample weights": weights_by_samples(experiment.problem),
        "a gradient code": isinstance(experiment.coding, DecodableCoding),
        "a trusted device": isinstance(experiment.aggregator.rule, UsesTrustedDevice),
        f"the estimator {estimator}": estimator not in ("plain", "momentum"),
    }


class _AsynchronousDevices:
    """The devices of a run, each of which is sent a new model as soon as it has replied."""

    def __init__(self, prepared: PreparedRun) -> None:
        assert prepared.fleet is not None
        self._method = prepared.method
        self._fleet = prepared.fleet
        self._group = prepared.device_group()
        self._timeline = Timeline(prepared.fleet)
        self._byzantine = byzantine_devices(prepared.experiment.devices, self._fleet.seed)

        self.now = 0.0  # simulated seconds
        self.bytes = {direction: {"payload": 0, "message": 0} for direction in ("up", "down")}
        self._models_sent = 0
        self._idle = list(self._group.devices)
        self._arrived: list[int] = []
        self._in_flight: dict[int, _InFlight] = {}
        self._states: dict[int, DeviceState] = {}  # after each device's latest arrived reply
        self._rounds: dict[int, int] = {}  # the round of each honest device's latest arrived reply

    def collect(self, state: ServerState, size: int) -> list[tuple[int, Vector]]:
        """Fill a buffer with (round, update) pairs; it stays short if no device replies."""
        buffer: list[tuple[int, Vector]] = []
        silent = []
        while len(buffer) < size:
            while self._idle:
                self._send(self._idle.pop(0), state)
            if not self._arrived:
                if not self._timeline.exchanges:
                    break
                self.now, processes = self._timeline.next_replies(inf)
                self._arrived += [process[0] for process in processes]  # one device per process

            device = self._arrived.pop(0)
            reply = self._in_flight.pop(device)
            if reply.vector is None:
                # Wait for the next step: instant empty replies would stop the simulated clock.
                silent.append(device)
                continue

            buffer.append((reply.round, reply.vector))
            self._idle.append(device)
            if reply.device_state is not None:
                self._states[device] = reply.device_state
            if device not in self._byzantine:
                self._rounds[device] = reply.round

        self._idle += silent
        return buffer

    def _send(self, device: int, state: ServerState) -> None:
        """Send the current model to a device, compute its reply, and schedule the arrival."""
        method = self._method
        fleet = self._fleet

        # A device may get one model twice, so its random draws follow the number of models sent.
        plan = plan_round(method, replace(state, round=self._models_sent))
        self._models_sent += 1

        group = self._group
        if is_omniscient(group) and device in self._byzantine:
            staleness = {peer: state.round - self._rounds[peer] for peer in sorted(self._rounds)}
            group = with_cache_view(group, self._states, staleness)
        elif is_omniscient(group):
            group = with_recorded_updates(group)
        assignment = plan.assignment_for([device])
        payloads, new_states = device_messages(
            group.select_slots([device]), assignment, self._states
        )
        payload = payloads[0]

        vector = None
        if payload is not None:
            self.bytes["up"]["payload"] += len(payload.value_bytes) + len(payload.index_bytes)
            dense = np.empty(method.width, method.dtype)
            payload.write_to(dense)
            if np.isfinite(dense).all():
                vector = dense
        self._in_flight[device] = _InFlight(state.round, vector, new_states.get(device))

        downlink_bytes = Broadcast(plan, method.downlink.settings, None).size((device,), None)
        uplink_bytes = reply_size(plan, [payload])
        self.bytes["up"]["message"] += uplink_bytes
        self.bytes["down"]["message"] += downlink_bytes
        self.bytes["down"]["payload"] += plan.model.nbytes

        if device in self._byzantine and fleet.network.attackers == "first":
            self._arrived.append(device)
        else:
            seconds = fleet.step_seconds(plan.round)[device] * fleet.steps
            delivery = Delivery(self.now, seconds, uplink_bytes)
            self._timeline.start((device,), delivery, downlink_bytes)
