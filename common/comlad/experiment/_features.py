"""The steps that optional features add to the setup of a run.

To add a feature, subclass `Feature` and list it in `features_of`. Its work during the rounds
belongs in a stage (`comlad.method`) or a hook (`comlad.engine.RoundHook`), which it installs.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, cast

import numpy as np

from comlad.aggregation import SAMPLE_COUNT, is_sample_count
from comlad.audit import (
    COMMITMENT_BYTES,
    Audit,
    Auditor,
    Lookback,
    Reassignment,
    Rollback,
    arithmetic_risk,
    needs_commitments,
)
from comlad.compression import Buffer
from comlad.config import error_context, require
from comlad.datasets import (
    SampleData,
    described_encoding,
    evaluation_data,
    is_on_devices,
    weights_by_samples,
)
from comlad.engine import HookState, Roster, RoundHook, ServerState
from comlad.errors import ConfigError, MessageError
from comlad.estimators import Vector
from comlad.experiment._experiment import Loaded
from comlad.method import SAMPLES_TRAILER_BYTES, Method
from comlad.privacy import NO_REPORTS, Privacy, check_delta, with_noise
from comlad.problems import Arrays, Problem, rounding_bound
from comlad.runs import Totals
from comlad.steps import Sgd

Saved = Mapping[str, HookState]  # by the name of the hook
Hooks = Iterable[RoundHook]


class Feature:
    """The points at which a feature can act, in the order of a run. By default it does nothing."""

    def __init__(self, run: Loaded) -> None:
        self.run, self.experiment = run, run.experiment

    def resolved(self) -> dict[str, Any]:
        """The fields of the experiment whose defaults depend on the data."""
        return {}

    def check(self) -> None:
        """Raise ConfigError if the feature does not work with this data."""

    def check_local_devices(self) -> None:
        """Raise ConfigError if the devices cannot run on this machine."""

    def adapt(self, method: Method) -> Method:
        return method

    def hooks(self, method: Method, roster: Roster, start: ServerState, saved: Saved) -> Hooks:
        return ()

    def summary(self, samples: Mapping[int, int], totals: Totals) -> dict[str, Any]:
        """The keys that the feature adds to summary.json; `samples` are the roster's."""
        return {}


def features_of(run: Loaded) -> list[Feature]:
    experiment = run.experiment
    is_used = {
        LocalSteps: experiment.trains_locally,
        Audits: experiment.audit is not None,
        DifferentialPrivacy: experiment.privacy is not None,
        DeviceData: is_on_devices(experiment.problem),
        SampleWeights: weights_by_samples(experiment.problem),
        TrainingScripts: experiment.uses_scripts,
        Backdoors: experiment.trigger is not None,
    }
    return [feature(run) for feature in is_used if is_used[feature]]


class LocalSteps(Feature):
    def resolved(self) -> dict[str, Any]:
        local, step = self.experiment.local, self.experiment.step
        if local.optimizer is not None:
            local.optimizer.load()
        if self.experiment.sends_model_changes or local.learning_rate:
            return {}
        if not isinstance(step, Sgd):
            message = "set [local] learning_rate; it has a default only if [step] kind is sgd"
            raise ConfigError(message, key="local.learning_rate", code="missing")
        return {"local": replace(local, learning_rate=step.learning_rate)}


class Audits(Feature):
    @property
    def settings(self) -> Audit:
        return cast("Audit", self.experiment.audit)

    def resolved(self) -> dict[str, Any]:
        experiment, settings, devices = self.experiment, self.settings, self.experiment.devices
        with error_context("[audit]"):
            settings.check(devices.participants)
            ids, count = list(settings.heterogeneous or ()), devices.count
            are_ids = all(0 <= device < count for device in ids)
            require(are_ids, "heterogeneous", ids, f"must be device ids from 0 to {count - 1}")
        rounding = rounding_bound(self.run.objective, experiment.sampling.batch_size)
        return {"audit": settings.resolved(experiment.device_state, rounding, devices.participants)}

    def adapt(self, method: Method) -> Method:
        if self.settings.heterogeneous and (risk := arithmetic_risk(method)):
            message = (
                f"[audit] heterogeneous cannot be used, because {risk}; remove it, and give all "
                "hosts the server's CPU type and library builds"
            )
            raise ConfigError(message, key="audit.heterogeneous", code="conflict")
        return replace(method, trailer_bytes=COMMITMENT_BYTES * needs_commitments(method.state))

    def hooks(self, method: Method, roster: Roster, start: ServerState, saved: Saved) -> Hooks:
        if self.experiment.reassigns_subsets:  # first, so that the auditor sees the final plan
            yield Reassignment(roster, self.run.data.copies, saved.get(Reassignment.name))
        rounds, own = self.experiment.rounds, saved.get(Auditor.name)
        auditor = Auditor(self.settings, method, roster, rounds=rounds, start=start, saved=own)
        yield auditor
        if self.settings.rollback:
            yield (rollback := Rollback(auditor, saved.get(Rollback.name)))
            if auditor.has_commitments and self.settings.strikes == 1:
                yield Lookback(auditor, rollback, saved.get(Lookback.name))

    def summary(self, samples: Mapping[int, int], totals: Totals) -> dict[str, Any]:
        return {"audit": totals.audit_summary(self.experiment.subsets_per_device)}


class DifferentialPrivacy(Feature):
    @property
    def settings(self) -> Privacy:
        return cast("Privacy", self.experiment.privacy)

    def resolved(self) -> dict[str, Any]:
        return {"privacy": self.settings.resolved("simulated")}

    def check(self) -> None:
        self.settings.check_problem(self.experiment.problem)
        self.settings.check_objective(self.experiment.problem, self.run.objective)
        check_delta(self.settings.delta, self.run.sizes)
        if self.run.reporting:
            raise ConfigError(NO_REPORTS, key="--report", code="conflict")

    def check_local_devices(self) -> None:
        self.settings.check_simulated()

    def adapt(self, method: Method) -> Method:
        return with_noise(method, self.settings.simulated(self.experiment.rounds))

    def summary(self, samples: Mapping[int, int], totals: Totals) -> dict[str, Any]:
        return {"privacy": self.settings.guarantee(self.experiment.rounds)}


class DeviceData(Feature):
    def check(self) -> None:
        problem = self.experiment.problem
        if getattr(type(problem), "load", None) is not SampleData.load:
            message = (
                f'[problem] {type(problem).__name__} overrides load, which data = "devices" never '
                "calls; override preprocessed instead"
            )
            raise ConfigError(message, key="problem", code="conflict")

    def check_local_devices(self) -> None:
        if not self.run.device_data:
            message = (
                "the devices hold their own data, so --data is required; for example, "
                "--data 'hospital-{device}.csv' reads one file per device id"
            )
            raise ConfigError(message, key="--data", code="missing")

    def adapt(self, method: Method) -> Method:
        if not self.run.reporting:
            return method
        every = self.experiment.evaluation.every or 1
        evaluator = HeldOutEvaluator(self.experiment.problem, self.run.reporting, every)
        return replace(method, local=replace(method.local, evaluator=evaluator))


class HeldOutEvaluator:
    """Implements `SiteEvaluator` with the samples that devices hold out, by device id."""

    def __init__(self, problem: Problem, held_out: Mapping[int, Arrays], every: int) -> None:
        assert is_on_devices(problem)
        encoding, self._every = described_encoding(problem), every
        data = {i: evaluation_data(problem, encoding, each, 1) for i, each in held_out.items()}
        self._objectives = {i: cast("Problem", problem).objective(data[i]) for i in data}

    def round_metrics(
        self, device: int, round: int, model: Vector, buffers: Vector
    ) -> Mapping[str, float]:
        return {} if round % self._every else self.final_metrics(device, model, buffers)

    @np.errstate(over="ignore", invalid="ignore")
    def final_metrics(self, device: int, model: Vector, buffers: Vector) -> Mapping[str, float]:
        if (objective := self._objectives.get(device)) is None:
            return {}
        objective = objective.with_buffers(buffers)
        metrics = dict(objective.evaluate(model.astype(objective.dtype, copy=False)))
        metrics["loss"] = metrics.pop("held_out_loss", metrics["loss"])  # without a regularizer
        return metrics


class SampleWeights(Feature):
    def summary(self, samples: Mapping[int, int], totals: Totals) -> dict[str, Any]:
        weighting, aggregation = self.experiment.weighting(samples), self.experiment.aggregator
        weights = {
            "by_device": {str(device): weight for device, weight in weighting.weights.items()},
            "tolerated": weighting.byzantine(),
            "unprotected": weighting.unprotected(aggregation),
            "overstated": sorted(weighting.overstated),
            "warnings": weighting.warnings(aggregation),
        }
        return {"weights": weights} if samples else {}


class TrainingScripts(Feature):
    def check_local_devices(self) -> None:
        if self.experiment.devices.command is None:
            message = (
                '[problem] kind = "external" needs a script for each device; set devices.command = '
                '["python", "train.py"], or start comlad-server and the scripts yourself'
            )
            raise ConfigError(message, key="devices.command", code="missing")

    def adapt(self, method: Method) -> Method:
        is_weighted = weights_by_samples(self.experiment.problem)
        return replace(method, trailer_bytes=SAMPLES_TRAILER_BYTES) if is_weighted else method

    def hooks(self, method: Method, roster: Roster, start: ServerState, saved: Saved) -> Hooks:
        return [_SampleCounts(roster)] if weights_by_samples(self.experiment.problem) else []


class _SampleCounts(RoundHook):
    """Reads the sample count at the end of each reply. A device's first count is its weight.

    Other devices state their count when they join, but a script knows it only when it sends.
    """

    name = "samples"

    def __init__(self, roster: Roster) -> None:
        self._roster, self._closed = roster, roster.samples

    def received(self, device: int, values: Buffer, indices: bytes) -> bytes:
        trailer = indices[-SAMPLES_TRAILER_BYTES:]
        count = int.from_bytes(trailer, "little")
        if len(trailer) < SAMPLES_TRAILER_BYTES or not is_sample_count(count):
            reason = f"the reply must end with its number of samples, {SAMPLE_COUNT}"
            raise MessageError(reason, key="indices")
        if device not in self._roster.samples:
            self._roster.samples = {**self._roster.samples, device: count}
        return indices[:-SAMPLES_TRAILER_BYTES]

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        self._closed = self._roster.samples

    def record(self) -> Mapping[str, Any]:
        return {"samples": self._closed}


class Backdoors(Feature):
    def check(self) -> None:
        experiment, trigger = self.experiment, self.experiment.trigger
        assert trigger is not None
        if getattr(experiment.attack, "trigger", None) not in (None, trigger):
            message = "[evaluation] trigger differs from [attack] trigger; set only one of them"
            raise ConfigError(message, key="evaluation.trigger", code="conflict")
        with error_context("[evaluation]" if experiment.evaluation.trigger else "[attack]"):
            size = trigger.size(self.run.objective)
            if getattr(experiment.problem, "unit_rows", False):
                message = "a trigger cannot be added to normalized rows; remove problem.unit_rows"
                raise ConfigError(message, key="trigger", code="conflict")
            if getattr(experiment.attack, "divides_trigger", False) and size < 2:
                message = "the trigger must have at least two pixels, columns or tokens to divide"
                example = "for a table, set trigger.columns = [0, 1]"
                raise ConfigError(f"{message}; {example}", key="trigger", code="conflict")
