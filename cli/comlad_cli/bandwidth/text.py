"""The wording that an estimate and a measurement share."""

import math
from collections.abc import Iterable, Sequence
from textwrap import fill
from typing import NamedTuple

_WIDTH = 80
_TIME_UNITS = {"s": 1, "min": 60, "h": 3600, "days": 86_400}


def paragraph(sentences: Iterable[str]) -> str:
    """Join sentences, and wrap them for a terminal."""
    return fill(" ".join(sentences), _WIDTH, break_on_hyphens=False, break_long_words=False)


def time_headings(name: str, links: Sequence[str]) -> list[str]:
    """The heading of each link's column of times. A single link is named in the title instead."""
    if len(links) == 1:
        return [name]
    return [f"{name} on\n{link}".replace(",", ",\n") for link in links]


def readable_time(seconds: float) -> str:
    """Format a duration with three digits, in the largest unit of which it has at least two."""
    fitting_units = [unit for unit, size in _TIME_UNITS.items() if seconds >= 2 * size]
    unit = fitting_units[-1] if fitting_units else "s"
    value = seconds / _TIME_UNITS[unit]
    decimals = 2 - math.floor(math.log10(max(value, 0.1)))
    return f"{value:,.{max(decimals, 0)}f} {unit}"


class RoundBytes(NamedTuple):
    """A method's name, and the bytes that one device sends and receives in a round."""

    label: str
    up: float
    down: float


def describe_saving(method: RoundBytes, baseline: RoundBytes) -> str:
    """Two sentences with a method's saving per round: in the upload, and in both directions."""
    upload = fewer_bytes(baseline.up / method.up)
    both = fewer_bytes((baseline.up + baseline.down) / (method.up + method.down))
    return (
        f"Compared with {baseline.label}, {method.label} uploads {upload} per round. "
        f"Upload and download together need {both}."
    )


def fewer_bytes(ratio: float) -> str:
    """A phrase such as "7.1× fewer bytes", for the baseline's bytes divided by a method's."""
    factor = max(ratio, 1 / ratio)
    if factor < 1.05:
        return "about as many bytes"
    number = f"{factor:.1f}" if factor < 10 else f"{factor:,.0f}"
    return f"{number}× {'fewer' if ratio > 1 else 'more'} bytes"
