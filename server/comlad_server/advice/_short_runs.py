"""Warnings about runs that are too short for a sparsifier to reach every parameter.

Rounds are counted from the start of the run, so resuming a run with more rounds completes its
cycle. Overlap makes no difference: the server still applies one update in every round.
"""

from collections.abc import Iterator
from math import ceil, log
from typing import NamedTuple

from comlad.algorithms.compression import (
    COMPRESSORS,
    CompressorCapabilities,
    Sparsifier,
    TopK,
    chain_stages,
    mask_scope,
)
from comlad.errors import Notice, counted
from comlad_server.setup import PreparedRun
from comlad_server.stages import Method

# Random masks never guarantee that every parameter is sent. They may miss up to this share.
_MAX_RANDOMLY_MISSED = 0.01


class _Gap(NamedTuple):
    """The parameters that no message of a run contains.

    Attributes:
        share: Their share of all parameters, from 0 to 1.
        needed_rounds: The length of the shortest run that gets no warning.
        qualifier: The words that precede the share, if it is an estimate or a lower bound.
        goal: What a run of `needed_rounds` achieves.
    """

    share: float
    needed_rounds: int
    qualifier: str = ""
    goal: str = "sending all of them"


def short_run_warnings(run: PreparedRun, rounds: int) -> Iterator[Notice]:
    """Warn if some parameters are never sent in a run of `rounds` rounds, in either direction.

    Warns:
        parameters-never-updated: The run is too short for the sparsifier to send every parameter,
            so some are never updated.
            Fix: Increase `rounds`, or compress less in `[compressor]`.
        parameters-never-downloaded: The run is too short for the sparse downlink to send a change
            of every parameter to the devices.
            Fix: Increase `rounds`, or raise `downlink.keep`.
    """
    if rounds == 0:  # the run only evaluates its initial model
        return
    method = run.method
    length = counted(rounds, "round")

    gap = _uplink_gap(method, senders=run.experiment.devices.participants, rounds=rounds)
    if gap is not None and rounds < gap.needed_rounds:
        kind = COMPRESSORS.kind_of(chain_stages(method.compressor)[0])
        yield Notice(
            "parameters-never-updated",
            f"[compressor] in {length}, {kind} never updates {_describe_share(gap)} of the "
            f"parameters; {_describe_remedy(gap)}, or compress less",
        )

    keep = run.experiment.downlink.keep
    if keep is None:
        return
    dimension = run.objective.dimension
    gap = _smallest_gap(dimension, per_round=TopK(keep).kept_count(dimension), rounds=rounds)
    if rounds < gap.needed_rounds:
        yield Notice(
            "parameters-never-downloaded",
            f"[downlink] in {length} with keep = {keep}, the devices never receive a change of "
            f"{_describe_share(gap)} of the parameters; {_describe_remedy(gap)}, or raise "
            "downlink.keep",
        )


def _uplink_gap(method: Method, senders: int, rounds: int) -> _Gap | None:
    """The gap that the sparsifier leaves; None if a round may update every parameter."""
    sparsifier = chain_stages(method.compressor)[0]
    if not isinstance(sparsifier, Sparsifier):
        return None
    # Some estimators start with a dense update. For Byz-VR-MARINA, the first round is a full one.
    is_full_round = method.estimator.full_round_probability > 0
    if method.estimator.sends_uncompressed(is_full_round, first=True):
        return None

    width = method.width
    kept = sparsifier.kept_count(width)
    if kept >= width:
        return None
    capabilities = CompressorCapabilities.of(sparsifier)
    if capabilities.cyclic_mask:
        # No coordinate repeats before the last round of the first cycle, so the bound is exact.
        return _smallest_gap(width, per_round=kept, rounds=rounds)._replace(qualifier="")

    masks_per_round = 1 if mask_scope(sparsifier) == "round" else senders
    if capabilities.keeps_random:
        return _random_gap(kept / width, masks_per_round, rounds)
    return _smallest_gap(width, per_round=kept * masks_per_round, rounds=rounds)


def _random_gap(kept_share: float, masks_per_round: int, rounds: int) -> _Gap:
    """The expected gap if all masks are drawn independently."""
    needed_masks = log(_MAX_RANDOMLY_MISSED) / log(1 - kept_share)
    return _Gap(
        share=(1 - kept_share) ** (masks_per_round * rounds),
        needed_rounds=ceil(needed_masks / masks_per_round),
        qualifier="about ",
        goal=f"sending {1 - _MAX_RANDOMLY_MISSED:.0%} of them",
    )


def _smallest_gap(width: int, per_round: int, rounds: int) -> _Gap:
    """The smallest possible gap, which remains even if no coordinate is sent twice."""
    missed = max(width - per_round * rounds, 0)
    return _Gap(missed / width, needed_rounds=ceil(width / per_round), qualifier="at least ")


def _describe_share(gap: _Gap) -> str:
    percent = 100 * gap.share
    number = f"{percent:.0f}" if 1 <= percent <= 99 else f"{percent:.4g}"
    return f"{gap.qualifier}{number}%"


def _describe_remedy(gap: _Gap) -> str:
    return f"{gap.goal} takes {gap.qualifier}{gap.needed_rounds:,} rounds, so increase rounds"
