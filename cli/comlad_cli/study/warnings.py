"""Report each kind of warning of a study once, and print only those that put a number in doubt.

A study compares good methods with bad ones on purpose. A warning that a method is weak, or that its
model came out badly, only explains a correct number, so it stays in the saved report. Every other
warning is printed, including any new one that nobody has classified.
"""

import logging
import sys
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from comlad.errors import Notice, join_names, log_notices

logger = logging.getLogger(__name__)

_MAX_NAMED_VARIANTS = 3

# Add a code only if the tables still measure what their labels say. A weak attack, leaked test
# samples, absent devices and settings without an effect never qualify.
REPORT_ONLY_CODES = frozenset(
    {
        # The defense has a weakness.
        "aggregator-removes-too-few",
        "audit-tolerance-exploitable",
        "silence-skips-rounds",
        "undefended",
        "weight-too-large",
        "weights-unbounded",
        # The model came out badly, and its metrics show that.
        "classes-missed",
        "devices-ignored",
        "loss-unstable",
        "model-collapsed",
        "near-chance-level",
        "worse-than-at-start",
    }
)


class Occurrence(NamedTuple):
    """A warning about a variant, or about one of its runs."""

    notice: Notice
    variant: str


def failure_warning(reason: str) -> Notice:
    """The warning for a run that has failed, or that cannot start.

    Warns:
        run-failed: A run of the study has failed, or its variant has invalid settings.
            Fix: Correct the cause in the message, and run the study again.
    """
    return Notice("run-failed", f"failed: {reason}")


def log_doubts(warnings: Iterable[Notice]) -> None:
    """Log only the warnings that put a number in doubt."""
    log_notices(logger, (each for each in warnings if each.code not in REPORT_ONLY_CODES))


def print_report_only_count(warnings: Iterable[Notice], report: Path) -> None:
    """Say how many of these warnings `log_doubts` leaves out, and where to read them."""
    count = sum(warning.code in REPORT_ONLY_CODES for warning in warnings)
    if count:
        text = f"warnings about weak methods or models in {report}: {count}"
        print(f"comlad: {text}", file=sys.stderr)


def once_per_code(occurrences: Iterable[Occurrence]) -> list[Notice]:
    """Return the first warning with each code, and name the variants that have this code."""
    by_code: dict[str, list[Occurrence]] = {}
    for occurrence in occurrences:
        by_code.setdefault(occurrence.notice.code, []).append(occurrence)
    return [_merged(group) for group in by_code.values()]


def _merged(group: list[Occurrence]) -> Notice:
    notice, variant = group[0]
    variants = dict.fromkeys(f'"{occurrence.variant}"' for occurrence in group)
    names = join_names(list(variants), _MAX_NAMED_VARIANTS)
    return replace(notice, text=f"{variant}: {notice.text} (affected variants: {names})")
