"""Report each kind of warning of a study once, however many runs or variants have it."""

import logging
from collections.abc import Iterable
from typing import NamedTuple

from comlad.errors import Notice, log_notice

logger = logging.getLogger(__name__)

_MAX_NAMED_VARIANTS = 3


class Occurrence(NamedTuple):
    """A warning about one run, or about all runs of a variant if `seed` is None."""

    notice: Notice
    variant: str
    seed: int | None = None


def log_warnings(warnings: Iterable[Notice]) -> None:
    for warning in warnings:
        log_notice(logger, warning)


def once_per_code(occurrences: Iterable[Occurrence], run_count: int = 0) -> list[Notice]:
    """Return the first warning with each code, and name the variants that have this code.

    Args:
        occurrences: The warnings, in the order in which to report them.
        run_count: The number of runs in the study, if the warnings are about single runs.
    """
    by_code: dict[str, list[Occurrence]] = {}
    for occurrence in occurrences:
        by_code.setdefault(occurrence.notice.code, []).append(occurrence)

    return [
        group[0].notice.with_prefix(_describe_extent(group, run_count))
        for group in by_code.values()
    ]


def _describe_extent(group: list[Occurrence], run_count: int) -> str:
    """A prefix such as "4 of 12 runs (mean, IPM; mean, ALIE), such as mean, IPM, seed 0: "."""
    first = group[0]
    example = first.variant if first.seed is None else f"{first.variant}, seed {first.seed}"
    affected = {(occurrence.variant, occurrence.seed) for occurrence in group}
    if len(affected) == 1:
        return f"{example}: "

    variants = list(dict.fromkeys(occurrence.variant for occurrence in group))
    names = "; ".join(variants[:_MAX_NAMED_VARIANTS])
    if len(variants) > _MAX_NAMED_VARIANTS:
        names += f"; {len(variants) - _MAX_NAMED_VARIANTS} more"
    if first.seed is not None:
        names = f"{len(affected)} of {run_count} runs ({names})"

    has_one_text = all(occurrence.notice.text == first.notice.text for occurrence in group)
    return f"{names}: " if has_one_text else f"{names}, such as {example}: "
