"""`Prepared`: an experiment that is ready to run. A session sees it only as a `Job`."""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, cast

import numpy as np

from comlad.coding import possible_subsets
from comlad.datasets import describe_data, select_subsets
from comlad.engine import DeviceGroup, HookState, Roster, RoundHook, ServerState, device_group
from comlad.estimators import Vector
from comlad.experiment._build import build_method, secrets_of
from comlad.experiment._experiment import ExternalAttack
from comlad.experiment._features import Feature, features_of
from comlad.experiment._features.audits import reassigns_subsets
from comlad.experiment._features.device_data import can_evaluate
from comlad.experiment._features.weights import sample_counts
from comlad.experiment._loaded import Loaded
from comlad.experiment._model_quality import evaluate_model
from comlad.experiment._start import read_start, read_start_buffers
from comlad.experiment._summary import summarize
from comlad.method import Method, ScriptUpdate
from comlad.network import Fleet
from comlad.problems import Arrays, ScaledObjective
from comlad.rng import Stream, run_generator
from comlad.runs import Estimates, Evaluation, Metrics, Totals


class Prepared(Loaded):
    """A loaded experiment that is ready to run."""

    @cached_property
    def features(self) -> list[Feature]:
        return features_of(self.experiment)

    # The interface for sessions and simulations.

    @cached_property
    def method(self) -> Method:
        size = self.experiment.sampling.batch_size
        # Drop a batch size that covers every subset, unless only the devices know their sizes.
        is_whole = self.data.train and size and size >= max(self.sizes, default=size + 1)
        method = build_method(self.experiment, self.objective, None if is_whole else size)
        for feature in self.features:
            method = feature.adapt(self, method)
        return method

    @property
    def rounds(self) -> int:
        return self.experiment.rounds

    @property
    def evaluation(self) -> Evaluation:
        return self.experiment.evaluation

    @property
    def samples(self) -> dict[int, int]:
        return sample_counts(self)

    @property
    def shares_initial_model(self) -> bool:
        if not isinstance(stage := self.method.local, ScriptUpdate):
            return self.experiment.start_from is None
        own = [script.initial for script in stage.scripts.values()]  # empty on a real server
        return bool(own) and all(x is not None and (x == self.initial_model()).all() for x in own)

    @cached_property
    def fleet(self) -> Fleet | None:
        experiment, everyone = self.experiment, np.arange(self.experiment.devices.count)
        if (network := experiment.network) is None:
            return None
        load = experiment.coding.subsets(everyone[:1], everyone).shape[1]
        gradients = load * (2 if experiment.estimator.uses_last_model else 1)
        computers = network.computers(len(everyone), experiment.seed)
        return Fleet(network, computers, experiment.seed, gradients, experiment.local.steps)

    def initial_model(self) -> Vector:
        experiment, objective = self.experiment, self.objective
        if experiment.start_from is not None:
            return read_start(experiment.start_from, objective.dimension, objective.dtype)
        model = objective.initial(run_generator(experiment.seed, Stream.INITIAL))
        return model.astype(objective.dtype, copy=False)

    def initial_buffers(self) -> Vector:
        start_from, own = self.experiment.start_from, self.method.initial_buffers
        return own if start_from is None else read_start_buffers(start_from, own)

    def roster(self) -> Roster:
        roster = Roster(self.experiment.devices, self.experiment.seed, self.method.aggregator)
        for feature in self.features:
            feature.configure(self, roster)
        return roster

    def hooks(
        self, roster: Roster, start: ServerState, saved: Mapping[str, HookState]
    ) -> list[RoundHook]:
        given = self, self.method, roster, start, saved
        return [hook for feature in self.features for hook in feature.hooks(*given)]

    def device_group(self) -> DeviceGroup:
        experiment, secrets = self.experiment, secrets_of(self.experiment)
        experiment.check_compatibility("inprocess")
        assert not isinstance(experiment.attack, ExternalAttack)
        self.check_device_data()
        keys = dict(enumerate(secrets.keys))
        return device_group(
            self.method, keys, experiment.attack, experiment.attack_options, secrets
        )

    def evaluate(
        self, model: Vector, estimates: Estimates | None = None, buffers: Vector | None = None
    ) -> Metrics:
        if not can_evaluate(self.experiment.problem):
            return {}
        return evaluate_model(self.with_buffers(buffers), model, estimates)

    def summarize(
        self, state: ServerState, samples: Mapping[int, int], initial: Metrics, totals: Totals
    ) -> dict[str, Any]:
        summary = summarize(self, self.method, state, initial, totals)
        for feature in self.features:
            summary |= feature.summary(self, samples, totals)
        return summary

    # The data.

    def subsets_for(self, devices: Sequence[int]) -> tuple[int, ...] | range:
        """The subsets whose data these devices need: all that they can be assigned."""
        count = self.experiment.devices.count
        needs_all = reassigns_subsets(self.experiment) or not self.data.train
        if needs_all or not hasattr(self.objective, "scales"):  # isinstance of a Protocol is slow
            return range(count)
        subsets = possible_subsets(self.experiment.coding, devices, count)
        return range(count) if len(subsets) == count else tuple(subsets.tolist())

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
        """Describe the guarantees of the run's features and their cost, in a few lines."""
        return [line for feature in self.features for line in feature.describe(self)]

    def check_weights(self) -> list[str]:
        """Return warnings about the weights; raises ConfigError if attackers may hold half."""
        weighting, aggregation = self.experiment.weighting(self.samples), self.experiment.aggregator
        weighting.check(aggregation, "[devices] tolerate")
        return weighting.warnings(aggregation)

    def check_features(self) -> None:
        """Raise ConfigError if a feature does not work with the data."""
        for feature in self.features:
            feature.check(self)

    def check_device_data(self) -> None:
        """Raise ConfigError if the devices lack the data or the ledgers to run on this machine."""
        for feature in self.features:
            feature.check_local_devices(self)
