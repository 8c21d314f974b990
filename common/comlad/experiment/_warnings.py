"""Warnings about settings that are valid, but are known to train poorly or have no effect."""

from collections.abc import Iterator

import numpy as np

from comlad.aggregation import (
    AGGREGATORS,
    AdaptiveRobustClipping,
    Clipping,
    Context,
    Mean,
    MeanOfSenders,
    NearestNeighborMixing,
)
from comlad.attacks import ATTACKS, ReportsNoEffect
from comlad.audit import Audit, has_negligible_tolerance
from comlad.coding import DecodableCoding
from comlad.compression import RandomSparsification, TopK, chain_stages, mask_scope
from comlad.datasets import SampleData, weights_by_samples
from comlad.estimators import Ef14
from comlad.experiment._experiment import Experiment, ExternalAttack
from comlad.experiment._prepared import Prepared
from comlad.experiment._start import encoding_warnings, start_warnings
from comlad.rng import Stream, run_generator
from comlad.steps import Sgd

# These drop the outliers of each coordinate. Among sparse vectors, every nonzero is an outlier.
_COORDINATE_WISE = ("bulyan", "meamed", "median", "phocas", "trimmed-mean")
_USE_ROUND_ROBIN = 'use preset = "robust-low-bandwidth"'


def run_warnings(prepared: Prepared) -> list[str]:
    """All warnings that a program prints before a run."""
    experiment, data = prepared.experiment, prepared.data
    warnings = [*experiment_warnings(experiment), *data.warnings]
    warnings += encoding_warnings(experiment.start_from, data.encoding)
    warnings += _sparsity_warnings(prepared)
    if experiment.trains_locally:
        warnings += [*_learning_rate_warnings(experiment), *_compression_warnings(experiment)]
    if experiment.audit is not None:
        warnings += _audit_warnings(prepared, experiment.audit)
    return warnings


def experiment_warnings(experiment: Experiment) -> list[str]:
    """The warnings that do not depend on the data."""
    return [
        *_split_warnings(experiment.problem),
        *_robustness_warnings(experiment),
        *_attack_warnings(experiment),
        *(experiment.privacy.warnings() if experiment.privacy else ()),
        *start_warnings(experiment.start_from, experiment.problem, experiment.seed),
    ]


def _split_warnings(problem: object) -> Iterator[str]:
    if isinstance(problem, SampleData) and problem.split is None:
        for key, split in (("alpha", "dirichlet"), ("similarity", "similarity")):
            if getattr(problem, key) != getattr(SampleData(), key):
                yield f'[problem] {key} has no effect unless you set problem.split = "{split}"'


def _robustness_warnings(experiment: Experiment) -> Iterator[str]:
    devices, aggregator = experiment.devices, experiment.aggregator
    f = devices.tolerated_per_round
    if (probability := devices.probability_of_more(f)) * experiment.rounds >= 0.01:
        yield (
            f"[devices] per_round = {devices.per_round}: with {devices.tolerated} Byzantine "
            f"devices out of {devices.count}, one round in {round(1 / probability):,} samples more "
            f"than {f} of them, which no aggregator withstands; increase per_round, or set "
            "devices.max_staleness to aggregate the latest update of every device"
        )
    honest, waits = devices.count - f, devices.max_staleness and devices.missing == "late"
    if waits and (honest <= 2 * f or aggregator.shortfall(honest, f)):
        yield (
            f"[devices] max_staleness: {f} attackers can stop the run by not replying, because the "
            f"other {honest} updates are too few for the aggregator; add devices, lower "
            "devices.tolerate, or set devices.max_staleness = 0"
        )
    is_robust = aggregator.uses_f or 'preset "robust-low-bandwidth"' in experiment.filled_in
    if devices.tolerate is None and not devices.byzantine_count and is_robust:
        yield (
            "[devices] tolerate is not set and byzantine = 0, so the aggregator assumes f = 0 and "
            "may act like the mean; set devices.tolerate to the number of attackers to withstand"
        )
    # With weights, `Weighting.warnings` covers the aggregator.
    elif not weights_by_samples(experiment.problem) and (
        warning := aggregator.warning(devices.aggregated, f)
    ):
        yield f"[aggregator] {warning}"


def _attack_warnings(experiment: Experiment) -> Iterator[str]:
    attack, devices = experiment.attack, experiment.devices
    if attack is not None and devices.byzantine_count == 0:
        yield "[attack] has no effect because [devices] byzantine = 0"
    elif (schedule := experiment.attack_options.schedule) and schedule.is_empty(experiment.rounds):
        yield f"[attack] schedule includes none of the rounds 0 to {experiment.rounds - 1}"
    elif isinstance(attack, ReportsNoEffect) and not isinstance(attack, ExternalAttack):
        reason = attack.no_effect(devices.participants, experiment.rounds)
        if reason is not None:
            yield f"[attack] {ATTACKS.kind_of(attack)} has no effect: {reason}"
    if hasattr(attack, "aggregator") and weights_by_samples(experiment.problem):
        yield "[attack] is optimized against the unweighted aggregator, so it may be weak here"
    if experiment.trigger is not None and not experiment.can_evaluate:
        yield "the server cannot measure attack_success_rate without data; set problem.test"


def _sparsity_warnings(prepared: Prepared) -> Iterator[str]:
    """Test the aggregator on identical gradients with an independent mask per device."""
    experiment = prepared.experiment
    first, estimator = chain_stages(experiment.compressor)[0], experiment.estimator
    kind = AGGREGATORS.kind_of(experiment.aggregator.rule)
    if not isinstance(first, RandomSparsification) or mask_scope(first) == "round":
        return
    if kind not in _COORDINATE_WISE or estimator.state_size.server or estimator.uses_previous:
        return  # with server-side state, the aggregator receives dense vectors
    n, f = experiment.devices.aggregated, experiment.devices.tolerated_per_round
    rng, width = run_generator(0, Stream.DATA), prepared.method.width
    density = first.kept_count(width) / width
    vectors = (rng.random((n, 500)) < density) * 1.0
    vectors[0, 0] = 1  # at least one coordinate is sent
    aggregate = experiment.aggregator(vectors, Context(f, rng, tuple(range(n))))
    if (share := np.count_nonzero(aggregate) / vectors.any(axis=0).sum()) < 0.1:
        yield (
            f"[compressor] keep = {first.keep}: on average {n * density:.2g} of {n} devices send "
            f"each coordinate, so {kind} discards {1 - share:.0%} of the coordinates as outliers; "
            'increase keep, set compressor.index = "common", or set aggregator.before = '
            '[{ kind = "nnm" }], which weakens the defense against backdoors'
        )


def _learning_rate_warnings(experiment: Experiment) -> Iterator[str]:
    """Compare the server's step with the average of the local models."""
    local, step = experiment.local, experiment.step
    if not isinstance(step, Sgd):
        return
    unit = local.learning_rate or 1.0  # plain local steps divide the model difference by their rate
    of_senders = isinstance(experiment.aggregator.rule, MeanOfSenders) and _sends_top_k(experiment)
    factor, most = step.learning_rate / unit, 1.5 if of_senders else 5.0
    if not 0.05 * (1 - step.momentum) <= factor <= most:
        effect = "may diverge" if factor > most else "will barely progress"
        yield (
            f"[step] learning_rate = {step.learning_rate:g} moves the model {factor:.3g} times as "
            f"far as the local steps, so training {effect}; a rate of {unit:g} averages the models"
        )


def _compression_warnings(experiment: Experiment) -> Iterator[str]:
    step, aggregator, estimator = experiment.step, experiment.aggregator, experiment.estimator
    has_mask, is_top_k = mask_scope(experiment.compressor) == "round", _sends_top_k(experiment)
    if has_mask and isinstance(estimator, Ef14) and estimator.into == "update":
        yield (
            "[estimator] ef14 with local steps and a common mask accumulates the same change in "
            f"every round until a coordinate is sent; {_USE_ROUND_ROBIN}"
        )
    if not experiment.sends_model_changes:
        return
    if isinstance(step, Sgd) and step.momentum and (has_mask or is_top_k):
        yield (
            f"[step] momentum = {step.momentum} multiplies the learning rate by "
            f"{1 / (1 - step.momentum):.3g} and makes the downlink dense; set step.momentum = 0, "
            "because error feedback already acts as momentum"
        )
    kind = AGGREGATORS.kind_of(aggregator.rule)
    remedy = f"use mean-of-senders after clipping, or {_USE_ROUND_ROBIN}"
    if is_top_k and kind in _COORDINATE_WISE:
        yield f"[aggregator] {kind} discards most top-k coordinates as outliers; {remedy}"
    elif is_top_k and any(isinstance(each, NearestNeighborMixing) for each in aggregator.before):
        yield f"[aggregator] nnm fails because top-k updates barely overlap; {remedy}"
    elif is_top_k and experiment.devices.tolerated and experiment.audit is None:
        yield (
            "[compressor] top-k lets Byzantine devices control every coordinate that no honest "
            f"device sends; add [audit], or {_USE_ROUND_ROBIN}"
        )


def _sends_top_k(experiment: Experiment) -> bool:
    """Return True if the aggregator receives top-k vectors instead of dense estimates."""
    is_top_k = isinstance(chain_stages(experiment.compressor)[0], TopK)
    return is_top_k and not experiment.estimator.state_size.server


def _audit_warnings(prepared: Prepared, audit: Audit) -> Iterator[str]:
    experiment, method = prepared.experiment, prepared.method
    aggregator = experiment.aggregator
    clips = any(isinstance(x, AdaptiveRobustClipping | Clipping) for x in aggregator.before)
    decodes = isinstance(experiment.coding, DecodableCoding)
    if isinstance(aggregator.rule, Mean | MeanOfSenders) and not clips and not decodes:
        yield (
            "[audit] with an unclipped mean: one update with a large norm can ruin the model "
            'before its sender is caught; set aggregator.before = [{ kind = "arc" }]'
        )
    if experiment.keeps_subsets and not (experiment.reassigns_subsets or prepared.data.copies):
        yield (
            "[audit] with fixed tasks: the data of an excluded device is lost for training; to "
            'reassign it, set audit.reassign = true and remove problem.weights = "samples" and '
            'downlink.permutation = "own"'
        )
    if method.state.has_optimizer:
        vectors = method.state.vectors - len(experiment.estimator.replicated)
        state = vectors * method.width * method.dtype.itemsize
        rounds, participants = experiment.rounds, experiment.devices.participants
        count = audit.expected_count(rounds, participants)
        if count * state > (updates := rounds * participants * method.max_payload_bytes):
            yield (
                f"[audit] uploads {state:,} bytes of device state per audit, so about "
                f"{count:.0f} audits cost {count * state / updates:.3g} times as much as all "
                "updates; on slow links, reduce per_round, alert and closing, or use a robust "
                "aggregator instead"
            )
    elif audit.heterogeneous and not has_negligible_tolerance(method):
        yield (
            "[audit] heterogeneous: these devices can shift every coordinate by at least "
            f"{2 * method.local.rounding:.1e} of the largest gradient in each round without "
            "failing an audit; list only devices whose hardware differs from the server's"
        )
