"""Warnings about updates that are mostly zero, in different coordinates on each device.

A coordinate-wise aggregator such as the median treats a value as an outlier if few other devices
have a nonzero value in that coordinate. It then discards honest updates, even without attackers.
The loss is estimated by aggregating test vectors, which also covers custom components.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import numpy as np

from comlad.algorithms.aggregation import (
    AGGREGATORS,
    Aggregation,
    Context,
    NearestNeighborMixing,
    PreAggregatorCapabilities,
)
from comlad.algorithms.compression import (
    COMPRESSORS,
    chain_stages,
    first_stage_capabilities,
    stage_overlaps,
)
from comlad.config import fresh_copy
from comlad.errors import Notice
from comlad.experiment import Experiment
from comlad.rng import RandomStream, server_generator
from comlad_server.advice._before._local_training import USE_FINE_TUNING_PRESET
from comlad_server.setup import sends_model_changes

# Updates are mostly zero in different coordinates if their overlap is below this value.
_MAX_SPARSE_OVERLAP = 0.5
# A run gets a warning if its aggregator discards more than this share of the test vectors' sum.
_MAX_DISCARDED_SHARE = 0.2
# Each test vector has up to this many nonzero values, and all have at most this many coordinates.
_TEST_NONZEROS = 500
_MAX_TEST_COORDINATES = 2**18


def sparse_update_warnings(experiment: Experiment, width: int) -> Iterator[Notice]:
    """Warn if the defense does not work with sparse updates of `width` coordinates."""
    # With a state per device on the server, the aggregator receives dense vectors. Byz-VR-MARINA
    # has none: it adds the same vector to all messages, so their differences stay sparse.
    if experiment.estimator.state_size.server:
        return

    warning = _discarding_warning(experiment, width) or _top_k_warning(experiment)
    if warning:
        yield warning


def _discarding_warning(experiment: Experiment, width: int) -> Notice | None:
    """Warn if the aggregator loses a large share of sparse honest updates.

    Warns:
        sparse-updates-discarded: Each device sends different coordinates, so the aggregator
            discards many honest values as outliers.
            Fix: Compress less, or change `[aggregator]` as the warning suggests.
    """
    aggregation = experiment.aggregator
    if aggregation.is_plain_mean:
        return None

    rng = server_generator(0, RandomStream.DATA)
    overlaps = stage_overlaps(experiment.compressor, width, rng)
    overlap = float(np.prod(overlaps))
    if overlap >= _MAX_SPARSE_OVERLAP:
        return None

    n = experiment.devices.participants
    f = experiment.devices.tolerated_per_round
    discarded_share = partial(_discarded_share, n=n, f=f, overlap=overlap)
    share = discarded_share(aggregation)
    if share <= _MAX_DISCARDED_SHARE:
        return None

    stages = zip(chain_stages(experiment.compressor), overlaps, strict=True)
    causes = [COMPRESSORS.kind_of(stage) for stage, kept in stages if kept < 1]
    with_nnm = replace(aggregation, before=(*aggregation.before, NearestNeighborMixing()))
    remedy = _remedy(experiment, nnm_helps=discarded_share(with_nnm) <= _MAX_DISCARDED_SHARE)
    return Notice(
        "sparse-updates-discarded",
        f"[compressor] after {' and '.join(causes)}, most values are zero, in different "
        f"coordinates on each device, so {AGGREGATORS.kind_of(aggregation.rule)} discards an "
        f"estimated {share:.0%} of the honest updates as outliers; {remedy}",
    )


def _discarded_share(aggregation: Aggregation, n: int, f: int, overlap: float) -> float:
    """Estimate the share of the honest values that the aggregator loses to their sparsity.

    Each of n test vectors has ones in a random share `overlap` of its coordinates. Their aggregate
    is compared with that of n copies of one vector, so that a mere rescaling does not count. The
    result is 0 if the aggregator cannot be tested.
    """
    max_width = max(_MAX_TEST_COORDINATES // n, _TEST_NONZEROS)
    width = int(_TEST_NONZEROS / max(overlap, _TEST_NONZEROS / max_width))
    nonzeros = max(round(overlap * width), 1)
    rng = server_generator(0, RandomStream.DATA)
    vectors = np.zeros((n, width))
    for row in vectors:
        row[rng.choice(width, nonzeros, replace=False)] = 1

    context = Context(f, rng, devices=tuple(range(n)))
    try:
        with np.errstate(all="ignore"):
            kept = float(fresh_copy(aggregation)(vectors, context).sum())
            equal_vectors = np.tile(vectors[0], (n, 1))
            reference = float(fresh_copy(aggregation)(equal_vectors, context).sum())
    except Exception:  # it may need the real model; the run itself reports any other failure
        return 0.0
    return 1 - kept / reference if reference > 0 and kept < reference else 0.0


def _remedy(experiment: Experiment, *, nnm_helps: bool) -> str:
    if _sends_top_k_of_model_changes(experiment):
        return _top_k_remedy(experiment)
    if not nnm_helps:
        return "compress less, or choose a different aggregator, such as geometric-median"
    return (
        'add { kind = "nnm" } to aggregator.before, which weakens the defense against backdoors, '
        "or compress less"
    )


def _top_k_warning(experiment: Experiment) -> Notice | None:
    """Warn about the other defenses that fail if devices send the top-k of a model difference.

    Warns:
        nnm-with-top-k: Top-k model differences barely overlap, so nearest-neighbor mixing cannot
            find the honest neighbors.
            Fix: Use the aggregator `mean-of-senders` after clipping, or replace `[compressor]`,
            `[estimator]` and `[aggregator]` with `preset = "robust-fine-tuning"`.
        top-k-unprotected: With top-k, attackers control every coordinate that no honest device
            sends.
            Fix: Replace `[compressor]`, `[estimator]` and `[aggregator]` with
            `preset = "robust-fine-tuning"`.
    """
    if not _sends_top_k_of_model_changes(experiment):
        return None
    if experiment.is_undefended:  # an undefended run has its own warning
        return None

    before = experiment.aggregator.before
    if any(PreAggregatorCapabilities.of(stage).mixes_neighbors for stage in before):
        remedy = _top_k_remedy(experiment)
        return Notice(
            "nnm-with-top-k",
            f"[aggregator] nnm fails because top-k updates barely overlap; {remedy}",
        )
    if experiment.devices.tolerated and experiment.audit is None:
        return Notice(
            "top-k-unprotected",
            "[compressor] top-k lets Byzantine devices control every coordinate that no honest "
            f"device sends; {USE_FINE_TUNING_PRESET}",
        )
    return None


def _top_k_remedy(experiment: Experiment) -> str:
    remedy = "use the aggregator mean-of-senders after clipping"
    if experiment.audit is not None:  # audits refuse the preset's error feedback
        return remedy
    return f"{remedy}, or {USE_FINE_TUNING_PRESET}"


def _sends_top_k_of_model_changes(experiment: Experiment) -> bool:
    is_top_k = first_stage_capabilities(experiment.compressor).keeps_largest
    return is_top_k and sends_model_changes(experiment)
