"""Warnings before a run: of the experiment, of its data, and of parts that cancel each other."""

import numpy as np

from comlad.aggregation import (
    AGGREGATORS,
    AdaptiveRobustClipping,
    Clipping,
    Context,
    Mean,
    MeanOfSenders,
)
from comlad.compression import RandomSparsification, chain_stages, mask_scope
from comlad.estimators import learns_from_messages
from comlad.experiment._exchange import COORDINATE_WISE, exchange_warnings
from comlad.experiment._experiment import experiment_warnings
from comlad.experiment._prepare import Prepared
from comlad.experiment._start import encoding_warnings
from comlad.problems import rounding_bound
from comlad.rng import Stream, run_generator

_TRIAL_WIDTH = 500
_LEAST_SHARE = 0.1
_WIDE_TOLERANCE = 1e-3


def run_warnings(prepared: Prepared) -> list[str]:
    """All warnings that a program prints before a run."""
    return [
        *experiment_warnings(prepared.experiment),
        *prepared.data.warnings,
        *encoding_warnings(prepared.experiment.start_from, prepared.data.encoding),
        *exchange_warnings(prepared.experiment),
        *_sparsity_warnings(prepared),
        *_audit_warnings(prepared),
    ]


def _sparsity_warnings(prepared: Prepared) -> list[str]:
    """Try the rule on devices that all have the same gradient, each with a mask of its own."""
    experiment = prepared.experiment
    first, estimator = chain_stages(experiment.compressor)[0], experiment.estimator
    kind = AGGREGATORS.kind_of(experiment.aggregator.rule)
    if not isinstance(first, RandomSparsification) or mask_scope(first) == "round":
        return []
    if kind not in COORDINATE_WISE or estimator.state_size.server or estimator.uses_previous:
        return []  # with state at the server the rule gets whole vectors
    n, f = experiment.devices.participants, experiment.devices.tolerated_per_round
    rng, density = run_generator(0, Stream.DATA), first.kept_count(prepared.width) / prepared.width
    vectors = (rng.random((n, _TRIAL_WIDTH)) < density) * 1.0
    vectors[0, 0] = 1  # however sparse they are
    aggregate = experiment.aggregator(vectors, Context(f, rng, tuple(range(n))))
    if (share := np.count_nonzero(aggregate) / vectors.any(axis=0).sum()) >= _LEAST_SHARE:
        return []
    return [
        f"[compressor] keep = {first.keep}: {n * density:.2g} of {n} devices send a coordinate, "
        f"and {kind} removes them as outliers in {1 - share:.0%} of the coordinates, so that the "
        'model hardly moves; must be larger, or with index = "common", or with [aggregator] '
        'before = [{ kind = "nnm" }]'
    ]


def _audit_warnings(prepared: Prepared) -> list[str]:
    experiment, warnings = prepared.experiment, list[str]()
    if experiment.audit is None:
        return warnings
    aggregator = experiment.aggregator
    clips = any(isinstance(each, AdaptiveRobustClipping | Clipping) for each in aggregator.before)
    if isinstance(aggregator.rule, Mean | MeanOfSenders) and not clips and prepared.decoder is None:
        warnings.append(
            "[audit] with the mean and no clipping: one long vector ruins the model before its "
            'device is caught; must have [aggregator] before = [{ kind = "arc" }]'
        )
    if experiment.keeps_subsets and not (experiment.reassigns_subsets or prepared.data.copies):
        warnings.append(
            '[audit] with [coding] tasks = "fixed": no other device gets the subset of one that is '
            "caught, and the model is trained without it; must have [audit] reassign = true, no "
            'weights = "samples" and no permutation = "own" to keep all data'
        )
    if (optimizer := experiment.local.optimizer) is not None:
        vectors = len(optimizer.moment_names) + learns_from_messages(experiment.estimator)
        state = vectors * prepared.width * prepared.dtype.itemsize
        rounds, participants = experiment.rounds, experiment.devices.participants
        count = experiment.audit.expected_count(rounds, participants)
        if count * state > (replies := rounds * participants * prepared.max_payload_bytes):
            warnings.append(
                f"[audit]: an audited device sends its state of {state:,} bytes, and about "
                f"{count:.0f} audits are {count * state / replies:.3g} times the bytes of all "
                "replies; on slow links per_round, alert and closing must be smaller, or a robust "
                "rule take the place of audits"
            )
    elif (bound := rounding_bound(prepared.objective, prepared.batch)) > _WIDE_TOLERANCE:
        warnings.append(
            f"[audit] cannot tell attacks of {bound:.1e} of the largest gradient from rounding; a "
            "smaller [sampling] batch_size narrows that"
        )
    return warnings
