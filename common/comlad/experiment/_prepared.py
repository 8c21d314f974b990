"""`Prepared`: an experiment with its data. A session sees it only as a `comlad.session.Job`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, cast

import numpy as np

from comlad.audit import Auditor
from comlad.coding import possible_subsets
from comlad.datasets import describe_data, is_on_devices, select_subsets, weights_by_samples
from comlad.engine import DeviceGroup, HookState, Roster, RoundHook, ServerState, device_group
from comlad.errors import ConfigError
from comlad.estimators import Vector
from comlad.experiment._build import build_method, secrets_of
from comlad.experiment._experiment import Experiment, ExternalAttack
from comlad.experiment._model_quality import evaluate_model
from comlad.experiment._start import read_start
from comlad.experiment._summary import summarize
from comlad.method import Method
from comlad.privacy import NO_REPORTS, check_delta
from comlad.problems import Arrays, Data, FiniteSumObjective, Objective, ScaledObjective
from comlad.rng import Stream, run_generator
from comlad.runs import Estimates, Evaluation, Metrics, Totals


@dataclass(frozen=True)
class Prepared:
    """An experiment and its data, validated against each other and ready to run.

    Args:
        experiment: The experiment, including all defaults that depend on the data.
        data: The data of all devices. It has no training data if devices hold their own.
        objective: The objective over all data; over the test data if the server has no other.
        evaluated: The objective over the samples on which the model is evaluated.
        device_data: The devices' own samples, if `with_device_data` has loaded them.
        device_source: The path pattern from which they were read.
        reporting: The ids of devices that hold out some of their samples to report metrics.
    """

    experiment: Experiment
    data: Data
    objective: Objective
    evaluated: Objective
    device_data: Arrays = field(default_factory=dict)
    device_source: str = ""
    reporting: frozenset[int] = frozenset()

    # The interface for sessions and simulations.

    @cached_property
    def method(self) -> Method:
        size = self.experiment.sampling.batch_size
        if size is not None and self.data.train and size >= max(self._sizes, default=size + 1):
            size = None  # every minibatch would be a whole subset
        return build_method(self.experiment, self.objective, size)

    @property
    def rounds(self) -> int:
        return self.experiment.rounds

    @property
    def evaluation(self) -> Evaluation:
        return self.experiment.evaluation

    @property
    def samples(self) -> dict[int, int]:
        """The sample count of each device, if counts are weights and the data is here."""
        if not weights_by_samples(self.experiment.problem):
            return {}
        return dict(enumerate(map(int, self.all_data.train.get("sizes", ()))))

    @property
    def shares_initial_model(self) -> bool:
        return self.experiment.start_from is None

    def initial_model(self) -> Vector:
        experiment, objective = self.experiment, self.objective
        if experiment.start_from is not None:
            return read_start(experiment.start_from, objective.dimension, objective.dtype)
        model = objective.initial(run_generator(experiment.seed, Stream.INITIAL))
        return model.astype(objective.dtype, copy=False)

    def roster(self) -> Roster:
        experiment = self.experiment
        weighting = experiment.weighting if weights_by_samples(experiment.problem) else None
        roster = Roster(experiment.devices, experiment.seed, self.method.aggregator, weighting)
        roster.samples = self.samples if self.data.train else {}
        return roster

    def hooks(
        self, roster: Roster, start: ServerState, saved: Mapping[str, HookState]
    ) -> list[RoundHook]:
        if (audit := self.experiment.audit) is None:
            return []
        copies = self.data.copies if self.experiment.reassigns_subsets else None
        state, rounds = saved.get(Auditor.name), self.rounds
        return [
            Auditor(
                audit, self.method, roster, rounds=rounds, start=start, saved=state, copies=copies
            )
        ]

    def device_group(self) -> DeviceGroup:
        experiment, secrets = self.experiment, secrets_of(self.experiment)
        experiment.check_compatibility("inprocess")
        assert not isinstance(experiment.attack, ExternalAttack)
        self.check_device_data()
        keys = dict(enumerate(secrets.keys))
        return device_group(self.method, keys, experiment.attack, experiment.attack_target, secrets)

    def evaluate(self, model: Vector, estimates: Estimates | None = None) -> Metrics:
        if not self.is_evaluated:
            return {}
        return evaluate_model(self.experiment, self.objective, self.evaluated, model, estimates)

    def summarize(
        self, state: ServerState, samples: Mapping[int, int], initial: Metrics, totals: Totals
    ) -> dict[str, Any]:
        run = self.experiment, self.method, self.data, self.evaluated
        return summarize(*run, state=state, samples=samples, initial=initial, totals=totals)

    # The data.

    @property
    def is_evaluated(self) -> bool:
        """True if the server has samples on which to evaluate models."""
        problem = self.experiment.problem
        return not is_on_devices(problem) or problem.test is not None

    @property
    def all_data(self) -> Data:
        """The data, including the devices' own samples if they are on this machine."""
        return replace(self.data, train=self.device_data) if self.device_data else self.data

    def subsets_for(self, devices: Sequence[int]) -> tuple[int, ...]:
        """The subsets whose data these devices need: all that they can be assigned."""
        count = self.experiment.devices.count
        needs_all = self.experiment.reassigns_subsets or not self.data.train
        if needs_all or not isinstance(self.objective, ScaledObjective):
            return tuple(range(count))
        return tuple(possible_subsets(self.experiment.coding, devices, count).tolist())

    def training_data(self, subsets: Sequence[int]) -> Arrays:
        """The training data of the subsets that `subsets_for` returned."""
        if len(subsets) == self.experiment.devices.count or not self.data.train:
            return self.data.train
        scales = cast("ScaledObjective", self.objective).scales
        return select_subsets(self.data.train, np.array(subsets), scales)

    def describe_data(self) -> str | None:
        """Describe the samples and their assignment in one line; None if there are no samples."""
        coding, all_subsets = self.experiment.coding, np.arange(self.experiment.devices.count)
        load, tasks = (
            coding.subsets(all_subsets, all_subsets).shape[1],
            getattr(coding, "tasks", ""),
        )
        subsets = "one subset" if load == 1 else f"{load} subsets"
        if self.data.copies:
            holders = "each honest device keeps one subset, and Byzantine devices get random copies"
        elif tasks == "fixed":
            holders = f"each device keeps {subsets}"
            holders += ", including the attackers" * bool(self.experiment.devices.byzantine_count)
        else:
            holders = f"each device gets {subsets} per round" + ", at random" * (tasks == "redrawn")
        return describe_data(self.all_data, holders)

    def describe_privacy(self) -> list[str]:
        """Describe the privacy guarantee and its cost in a few lines, if there is one."""
        if (privacy := self.experiment.privacy) is None:
            return []
        dimension, devices = self.objective.dimension, self.experiment.devices.participants
        return privacy.describe(self.rounds, dimension, devices, self._sizes)

    def check_weights(self) -> list[str]:
        """Return warnings about the weights; raises ConfigError if attackers may hold half."""
        weighting, aggregation = self.experiment.weighting(self.samples), self.experiment.aggregator
        weighting.check(aggregation, "[devices] tolerate")
        return weighting.warnings(aggregation)

    def check_privacy(self) -> None:
        """Raise ConfigError if [privacy] does not fit the problem or the available records."""
        if (privacy := self.experiment.privacy) is None:
            return
        privacy.check_problem(self.experiment.problem)
        privacy.check_objective(self.experiment.problem, self.objective)
        check_delta(privacy.delta, self._sizes)
        if self.reporting:
            raise ConfigError(NO_REPORTS, key="--report", code="conflict")

    def check_device_data(self) -> None:
        """Raise ConfigError if the devices lack the data or the ledgers to run on this machine."""
        if self.experiment.privacy is not None:
            self.experiment.privacy.check_simulated()
        if is_on_devices(self.experiment.problem) and not self.device_data:
            message = (
                "the devices hold their own data, so --data is required; for example, "
                "--data 'hospital-{device}.csv' reads one file per device id"
            )
            raise ConfigError(message, key="--data", code="missing")

    @property
    def _sizes(self) -> list[int]:
        """The sample count of each subset; empty if the data is not on this machine."""
        if not (self.all_data.train and hasattr(self.objective, "sizes")):
            return []
        return list(cast("FiniteSumObjective", self.objective).sizes.tolist())
