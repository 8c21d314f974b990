"""The defense that choosing f switches on.

f is `devices.tolerate`, which defaults to the number of Byzantine devices. If f > 0, and the run
has neither audits nor a gradient code that corrects errors:

- Without `aggregator.kind`, the aggregator is NNM followed by the trimmed mean.
- A preset that stands for the mean is refused, until the user names an aggregator.
- A mean that the user has named is allowed, with a warning.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from comlad.algorithms.coding import Coding, DecodableCoding
from comlad.errors import ConfigError
from comlad.rounds import Devices


@dataclass(frozen=True, slots=True)
class DefaultSource:
    """A setting that changes the defaults of other keys; see `Experiment.filled_in`.

    Attributes:
        label: Its name in messages, such as "[audit]".
        preset: The kind of the preset, if the setting is one.
    """

    label: str
    preset: str | None = None


DEFAULT_DEFENSE = DefaultSource("the default defense for f > 0")

ROBUST_LINE = 'aggregator = { kind = "trimmed-mean", before = [{ kind = "nnm" }] }'
_MEAN_LINE = 'aggregator = { kind = "mean" }'


def robust_aggregator() -> dict[str, Any]:
    """The default [aggregator] table for f > 0."""
    return {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}


def expects_attackers(devices: Devices) -> bool:
    """Return True if f > 0. A fraction of the samples counts even if it covers no whole device."""
    return bool(devices.tolerate or devices.tolerated)


def needs_robust_aggregator(devices: Devices, coding: Coding, *, is_audited: bool) -> bool:
    """Return True if f > 0, and only the aggregator can stop the attackers."""
    has_other_defense = is_audited or isinstance(coding, DecodableCoding)
    return expects_attackers(devices) and not has_other_defense


def unnamed_aggregator_error(preset: str, *, has_table: bool) -> ConfigError:
    """The error for a preset that stands for the mean, in a run that needs a robust aggregator.

    Args:
        preset: The preset's name in messages.
        has_table: Whether the user has written an [aggregator] table, which lacks a `kind`.
    """
    action = "replace [aggregator] with" if has_table else "add"
    message = (
        f"{preset} uses the mean, which withstands no attacker, but [devices] tolerate or "
        f"byzantine sets f > 0; {action} one of these lines at the top of the file, before the "
        "first table:\n"
        f"  {ROBUST_LINE}  # withstands f attackers\n"
        f"  {_MEAN_LINE}  # no defense"
    )
    return ConfigError(message, key="aggregator.kind", code="missing")


@contextmanager
def naming_default_defense(sources: Collection[DefaultSource]) -> Iterator[None]:
    """Add to an error about the aggregator's requirements that the user has not chosen it.

    `sources` are the keys of `Experiment.filled_in`.
    """
    try:
        yield
    except ConfigError as error:
        if DEFAULT_DEFENSE not in sources:
            raise
        message = (
            f"{error}. This requirement comes from {DEFAULT_DEFENSE.label}; to train without a "
            'defense, set aggregator.kind = "mean"'
        )
        raise ConfigError(message, key=error.key, code=error.code) from error
