"""An experiment with its data."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, cast

import numpy as np

from comlad.aggregation import (
    AGGREGATORS,
    PREAGGREGATORS,
    AdaptiveRobustClipping,
    Clipping,
    SparseAggregator,
)
from comlad.coding import DecodableCoding, coded_dtype, possible_subsets
from comlad.compression import (
    COMPRESSORS,
    Buffer,
    Compressor,
    Draws,
    HasErrorBounds,
    Identity,
    RoundRobin,
    Sparsifier,
    SupportsMask,
    chain_stages,
    mask_scope,
    matches_its_bytes,
    preserved_structure,
)
from comlad.config import error_context, has_shortcut, require
from comlad.datasets import (
    SampleData,
    describe_data,
    described_encoding,
    evaluation_data,
    is_on_devices,
    open_columns,
    read_test_samples,
    select_subsets,
    weights_by_samples,
    with_test_scales,
    without_copies,
)
from comlad.errors import ConfigError, MessageError
from comlad.estimators import CompressionBounds, aggregates_messages
from comlad.experiment._audit_table import COMMITMENT_BYTES, needs_commitments
from comlad.experiment._custom_components import check_custom_components
from comlad.experiment._devices import Local
from comlad.experiment._experiment import Experiment
from comlad.experiment._privacy_table import NO_REPORTS, check_delta
from comlad.experiment._start import read_start, start_tables, with_scales_of
from comlad.problems import (
    Arrays,
    Data,
    FiniteSumObjective,
    Objective,
    Pretrained,
    Problem,
    ScaledObjective,
    rounding_bound,
)
from comlad.rng import Stream, run_generator
from comlad.steps import DependsOnRounds, Sgd, Step

# Payloads with more than this fraction of the coordinates are aggregated faster as a matrix.
_MAX_DENSITY = 0.1


@dataclass(frozen=True)
class Prepared:
    """An experiment and its data, checked against each other: ready to run.

    Args:
        experiment: The experiment, with all defaults that depend on the data.
        data: The data of all devices; without training data if devices have their own.
        objective: The objective for all data. On a server that has no training data: `evaluated`,
            or the same for all test samples.
        evaluated: The objective for the samples on which the model is evaluated.
        device_data: The devices' own samples, from `with_device_data`; else empty.
        device_source: Where these were read.
        reporting: The ids of devices that hold out a part of them to report on.
    """

    experiment: Experiment
    data: Data
    objective: Objective
    evaluated: Objective
    device_data: Arrays = field(default_factory=dict)
    device_source: str = ""
    reporting: frozenset[int] = frozenset()

    @property
    def is_evaluated(self) -> bool:
        """Whether the server has samples to evaluate models on."""
        problem = self.experiment.problem
        return not is_on_devices(problem) or problem.test is not None

    @property
    def all_data(self) -> Data:
        """The data, with that of the devices if it is on this machine."""
        return replace(self.data, train=self.device_data) if self.device_data else self.data

    def describe_data(self) -> str | None:
        """The samples, and which of them each device has, in a line; None without samples."""
        tasks = getattr(self.experiment.coding, "tasks", None)
        subsets = "one subset" if self.load == 1 else f"{self.load} subsets"
        if self.data.copies:
            holders = "an honest device keeps one subset, a Byzantine one has random copies"
        elif tasks == "fixed":
            holders = f"a device keeps {subsets}"
            holders += ", a Byzantine one too" if self.experiment.devices.byzantine_count else ""
        else:
            holders = f"a device has {subsets}"
            holders += ", drawn anew in each round" if tasks == "redrawn" else " in a round"
        return describe_data(self.all_data, holders)

    @property
    def samples(self) -> dict[int, int]:
        """The number of samples of each device, if they are weights and on this machine."""
        if not weights_by_samples(self.experiment.problem):
            return {}
        return dict(enumerate(map(int, self.all_data.train.get("sizes", ()))))

    def check_weights(self) -> list[str]:
        """Check the weights of the devices whose samples are here; returns warnings.

        Raises:
            ConfigError: The devices to tolerate have half of the samples.
        """
        weighting, rule = self.experiment.weighting(self.samples), self.experiment.aggregator
        weighting.check(rule, "[devices] tolerate")
        return weighting.warnings(rule)

    def check_privacy(self) -> None:
        """Raise ConfigError if [privacy] does not fit the problem, or the records that are here."""
        if (privacy := self.experiment.privacy) is None:
            return
        privacy.check_problem(self.experiment.problem)
        privacy.check_objective(self.experiment.problem, self.objective)
        check_delta(privacy.delta, self._records)
        if self.reporting:
            raise ConfigError(NO_REPORTS)

    def describe_privacy(self) -> list[str]:
        """The promise of [privacy] and its cost, in a few lines; none without that table."""
        experiment = self.experiment
        if experiment.privacy is None:
            return []
        dimension, devices = self.objective.dimension, experiment.devices.participants
        return experiment.privacy.describe(experiment.rounds, dimension, devices, self._records)

    @property
    def _records(self) -> list[int]:
        """The number of samples of each device; empty if they are not on this machine."""
        sizes = cast("FiniteSumObjective", self.objective).sizes
        return sizes.tolist() if self.all_data.train else []

    def check_device_data(self) -> None:
        """Raise ConfigError if the devices are to run here, but lack their data or ledgers."""
        if self.experiment.privacy is not None:
            self.experiment.privacy.check_simulated()
        if is_on_devices(self.experiment.problem) and not self.device_data:
            raise ConfigError(
                "--data is missing: must name the data of the devices, for instance "
                "'hospital-{device}.csv' with {device} in place of the id"
            )

    @cached_property
    def width(self) -> int:
        """The length of a coded vector: Q, unless the code makes it longer."""
        return self.experiment.coding.width(self.objective.dimension)

    @cached_property
    def load(self) -> int:
        """d, the number of subsets that a device has in a round."""
        subsets = np.arange(self.experiment.devices.count)
        return len(self.experiment.coding.subsets(subsets[:1], subsets)[0])

    @cached_property
    def batch(self) -> int | None:
        """b, the number of samples of a subset that a device draws; None if none has more."""
        batch = self.experiment.sampling.batch_size
        if batch is None or is_on_devices(self.experiment.problem):
            return batch  # the server does not know the sizes
        if batch >= cast("FiniteSumObjective", self.objective).sizes.max():
            return None
        return batch

    def subsets_for(self, devices: Sequence[int]) -> tuple[int, ...]:
        """The subsets whose data these devices need.

        Those that they can be asked for, or all if the objective needs all data. All, too, if the
        server has no data.
        """
        count = self.experiment.devices.count
        needs_all = self.experiment.reassigns_subsets or not self.data.train
        if needs_all or not isinstance(self.objective, ScaledObjective):
            return tuple(range(count))
        return tuple(possible_subsets(self.experiment.coding, devices, count).tolist())

    def training_data(self, subsets: Sequence[int]) -> Arrays:
        """The training data of some subsets, as `subsets_for` returns them."""
        if len(subsets) == self.experiment.devices.count or not self.data.train:
            return self.data.train
        return select_subsets(
            self.data.train, np.array(subsets), cast("ScaledObjective", self.objective).scales
        )

    @cached_property
    def dtype(self) -> np.dtype[Any]:
        """The type of coded vectors: float64 or float32."""
        return coded_dtype(self.experiment.coding, self.objective.dtype)

    @cached_property
    def decoder(self) -> DecodableCoding | None:
        """The gradient code, if the server decodes it instead of aggregating."""
        coding = self.experiment.coding
        return coding if isinstance(coding, DecodableCoding) else None

    @cached_property
    def rounding(self) -> float:
        """The `rounding_bound` of received vectors, which may be rounded again to be sent."""
        sent = np.finfo(uncompressed(self.experiment.compressor).dtype or self.dtype)
        return rounding_bound(self.objective, self.batch) + float(sent.eps)

    @cached_property
    def _sparsifier(self) -> Sparsifier | None:
        """The sparsifier, if the rule is given its vectors in all rounds."""
        first = chain_stages(self.experiment.compressor)[0]
        if self.decoder is not None or not aggregates_messages(self.experiment.estimator):
            return None
        return first if isinstance(first, Sparsifier) and len(self.compressors) == 1 else None

    @cached_property
    def aggregates_mask(self) -> bool:
        """True if the rule is given only the columns of the round's common mask."""
        sparsifier, aggregator = self._sparsifier, self.experiment.aggregator
        if sparsifier is None or mask_scope(sparsifier) != "round":
            return False
        # Turns are defined so. With other masks it is a shortcut, for rules that ignore zeros.
        builtin = {*AGGREGATORS.builtin.values(), *PREAGGREGATORS.builtin.values()}
        is_builtin = all(type(part) in builtin for part in (aggregator.rule, *aggregator.before))
        return isinstance(sparsifier, RoundRobin) or (is_builtin and not aggregator.uses_previous)

    @cached_property
    def steps_on_mask(self) -> bool:
        """True if a round changes the model only in the coordinates of its common mask."""
        return self.aggregates_mask and self.has_plain_step

    @cached_property
    def has_plain_step(self) -> bool:
        """True if a round changes the model only where the aggregate is not zero."""
        return type(step := self.experiment.step) is Sgd and step.is_plain

    @cached_property
    def sparse_rule(self) -> SparseAggregator | None:
        """The rule, if it aggregates the devices' sparse payloads without a matrix of them."""
        sparsifier, aggregator = self._sparsifier, self.experiment.aggregator
        only_clips = set(map(type, aggregator.before)) <= {Clipping, AdaptiveRobustClipping}
        if sparsifier is None or self.aggregates_mask or not only_clips:
            return None
        if sparsifier.kept_count(self.width) > _MAX_DENSITY * self.width:
            return None
        rule = aggregator.rule
        if not has_shortcut(type(rule), "__call__", "aggregate_sparse"):
            return None
        return cast("SparseAggregator", rule)

    @cached_property
    def keeps_aggregate(self) -> bool:
        """Whether the rule or the estimator uses the previous aggregate."""
        experiment = self.experiment
        return experiment.aggregator.uses_previous or experiment.estimator.uses_previous

    @cached_property
    def compressors(self) -> tuple[Compressor, ...]:
        """The compressors of replies: the experiment's, and `uncompressed` if some are sent so."""
        compressor, sends = self.experiment.compressor, self.experiment.estimator.sends_uncompressed
        flags = False, True
        if any(sends(full_round, first) for full_round in flags for first in flags):
            return compressor, uncompressed(compressor)
        return (compressor,)

    @cached_property
    def max_payload_bytes(self) -> int:
        """The size of the largest payload that a device may send in any round."""
        return max(each.max_bytes(self.width) for each in self.compressors) + self.commitment_bytes

    @cached_property
    def commitment_bytes(self) -> int:
        """The bytes with which each reply commits its device to a state, for audits."""
        experiment = self.experiment
        return (
            COMMITMENT_BYTES if experiment.audit and needs_commitments(experiment.estimator) else 0
        )


def uncompressed(compressor: Compressor) -> Identity:
    """`Identity` with the float type that the compressor uses."""
    double = any(getattr(stage, "dtype", None) == "float64" for stage in chain_stages(compressor))
    return Identity("float64" if double else "float32")


def prepare(experiment: Experiment) -> Prepared:
    """Load the data, check the experiment against it, and resolve open parameters.

    Raises:
        ConfigError: The data cannot be read, or the experiment does not fit it.
    """
    if experiment.local.optimizer is not None:
        experiment.local.optimizer.load()
    with error_context("[problem]"):
        try:
            if isinstance(experiment.problem, Pretrained):
                experiment = replace(experiment, problem=experiment.problem.pinned())
            problem, data, shown = _load(experiment)
            objective = problem.objective(shown)
            experiment = experiment.adapted_to(objective)
            if data.train:
                objective.check_batches(experiment.sampling.batch_size)
        except MemoryError as error:
            raise ConfigError(f"the data does not fit into memory ({error})") from error
    coding, compressor = experiment.coding, experiment.compressor
    if isinstance(compressor, Identity):
        compressor = compressor.with_type(coded_dtype(coding, objective.dtype))
    width = coding.width(objective.dimension)
    with error_context("[downlink]"):
        experiment.downlink.check(objective.dimension, objective.dtype)
    with error_context("[compressor]"):
        compressor.check(width)
        if not set(map(type, chain_stages(compressor))) <= set(COMPRESSORS.builtin.values()):
            _check_bytes(compressor, width, coded_dtype(coding, objective.dtype))
        if isinstance(coding, DecodableCoding):
            _check_decodable(coding, compressor, width // objective.dimension)
    with error_context("[sampling]"):
        share = _batch_fraction(experiment, objective)
    # Without a context: its errors name [compressor] themselves.
    estimator = experiment.estimator.resolved(_compression_bounds(compressor, width, share))
    step = experiment.step
    if isinstance(step, DependsOnRounds):
        step = step.resolved(experiment.rounds)
    evaluation = experiment.evaluation.resolved(objective)
    distinct = without_copies(shown)  # the loss counts each sample once
    whole = objective if distinct is shown else problem.objective(distinct)
    with error_context("[evaluation]"):
        evaluated = evaluation.objective(problem, distinct, whole, experiment.seed)
    if evaluated is whole:
        evaluation = replace(evaluation, samples="all")
    if (audit := experiment.audit) is not None:
        audit = audit.resolved(estimator, rounding_bound(objective, experiment.sampling.batch_size))
    experiment = replace(
        experiment,
        problem=problem,
        compressor=compressor,
        estimator=estimator,
        step=step,
        local=_with_learning_rate(experiment.local, step),
        evaluation=evaluation,
        audit=audit,
        privacy=experiment.privacy and experiment.privacy.resolved("simulated"),
    )
    check_custom_components(experiment, objective)
    if experiment.start_from is not None:
        read_start(experiment.start_from, objective.dimension)  # not kept: it may be large
    prepared = Prepared(experiment, data, objective, evaluated)
    prepared.check_privacy()
    return prepared


def _load(experiment: Experiment) -> tuple[Problem, Data, Data]:
    """The problem with all its parameters, the data, and that of the server's objective."""
    problem, count = experiment.problem, experiment.devices.count
    if not is_on_devices(problem):
        data = experiment.load_data()
        return problem, data, data
    described, data, shown = _load_test(problem, count)
    if experiment.start_from is not None and open_columns(described):  # the model fits its own
        earlier = start_tables(experiment.start_from).get("problem", {})
        described, data, shown = _load_test(with_scales_of(described, earlier), count)
    return cast("Problem", described), data, shown


def _load_test(problem: SampleData, count: int) -> tuple[SampleData, Data, Data]:
    problem, samples, warnings = read_test_samples(problem)
    if samples is not None and problem.standardize == "test" and open_columns(problem):
        problem, of_scales = with_test_scales(problem, samples)
        warnings += tuple(of_scales)
    encoding = described_encoding(problem)
    test = {} if samples is None else problem.encoded(encoding, samples.features, samples.labels)
    data = Data({}, test, encoding=encoding, warnings=warnings)
    return problem, data, evaluation_data(problem, encoding, test, count)


def _batch_fraction(experiment: Experiment, objective: Objective) -> float | None:
    """b/m, the fraction of all samples that is drawn in a round; None if m is unknown."""
    if is_on_devices(experiment.problem) and experiment.sampling.batch_size is not None:
        return None
    return experiment.sampling.share(objective)


def _with_learning_rate(local: Local, step: Step) -> Local:
    """The local steps with the learning rate of the server's SGD, unless they have their own."""
    if local.steps == 1 or local.learning_rate or local.optimizer:
        return local
    if not isinstance(step, Sgd):  # Adam's does not multiply a gradient
        raise ConfigError("[local] learning_rate is missing: it has a default only with [step] sgd")
    return replace(local, learning_rate=step.learning_rate)


def _compression_bounds(
    compressor: Compressor, width: int, share: float | None
) -> CompressionBounds:
    bounds = compressor if isinstance(compressor, HasErrorBounds) else None
    return CompressionBounds(
        compressor=_kinds(compressor),
        known=bounds is not None,
        biased=any(_is_biased(stage, width) for stage in chain_stages(compressor)),
        delta=None if bounds is None else bounds.delta(width),
        alpha=None if bounds is None else bounds.alpha(width),
        batch_fraction=share,
        same_coordinates=(
            mask_scope(compressor) == "round"
            or not isinstance(chain_stages(compressor)[0], Sparsifier)
        ),
    )


def _is_biased(compressor: Compressor, width: int) -> bool:
    """Whether the compressor is known to be biased: it has an α but no δ."""
    if not isinstance(compressor, HasErrorBounds):
        return False
    return compressor.delta(width) is None and compressor.alpha(width) is not None


def _kinds(compressor: Compressor) -> str:
    return " + ".join(COMPRESSORS.kind_of(stage) for stage in chain_stages(compressor))


def _check_bytes(compressor: Compressor, width: int, dtype: np.dtype[Any]) -> None:
    """Try a plug-in on one vector: what its bytes lack would else be lost without an error."""
    rng, key = run_generator(0, Stream.DATA), bytes(16)
    payload = compressor.compress(rng.normal(size=width).astype(dtype), Draws(lambda: rng, key))
    for data in (payload.value_bytes, payload.index_bytes):
        if not isinstance(data, Buffer) or len(data) != memoryview(data).nbytes:
            raise ConfigError(f"{compressor!r} wrote {type(data)}: must be bytes, as from tobytes")
    size, most = len(payload.value_bytes) + len(payload.index_bytes), compressor.max_bytes(width)
    if size > most:
        raise ConfigError(f"{compressor!r} wrote {size} bytes: must be at most max_bytes, {most}")
    try:
        if not matches_its_bytes(payload, compressor, width, key):
            raise MessageError("other numbers than its payload has: must be the same")
    except MessageError as error:
        raise ConfigError(
            f"{compressor!r}: in the bytes of compress, read finds {error}"
        ) from error


def _check_decodable(coding: DecodableCoding, compressor: Compressor, parts: int) -> None:
    """Check that the decoder can use the compressed vectors, of `parts` equal parts each."""
    preserved, kinds = preserved_structure(compressor), _kinds(compressor)
    if coding.requires == "equality":
        return
    requirement = 'must be linear in float64: identity, or a mask with index = "common"'
    require(preserved == "linearity", "kind", kinds, requirement)
    if isinstance(compressor, SupportsMask) and compressor.mask_scope == "round":
        requirement = f"must be {parts}: of a complex number both parts are kept, or neither"
        require(compressor.parts == parts, "parts", compressor.parts, requirement)
