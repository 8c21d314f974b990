"""Warn about variants whose labels do not describe how they really differ."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from comlad_lab.study._file import Study, Variant


def confounds(study: Study, variants: Sequence[Variant]) -> dict[str, Variant]:
    """Map each warning to the first variant that it applies to."""
    found: dict[str, Variant] = {}
    for warning, variant in (*_undone_changes(study, variants), *_implied_tasks(variants)):
        found.setdefault(warning, variant)
    return found


def leaves(value: Any, key: str = "") -> Iterator[tuple[str, Any]]:
    """Flatten nested tables and lists into pairs such as ("step.learning_rate", 0.1)."""
    if isinstance(value, Mapping | list):
        for name, inner in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from leaves(inner, f"{key}.{name}".lstrip("."))
    else:
        yield key, value


def _undone_changes(study: Study, variants: Sequence[Variant]) -> Iterator[tuple[str, Variant]]:
    """Find keys that a later axis overrides, unless it only switches the attack off."""
    for variant in variants:
        final = dict(leaves(variant.tables))
        _, chosen = study.chosen.get(tuple(variant.labels.values()), ("", {}))
        off = ["devices.byzantine"] if final.get("devices.byzantine") == 0 else []
        exempt = ("network.", *off, *chosen)  # links are not in the tables
        for axis, label in variant.labels.items():
            for key, value in leaves(study.axes[axis][label]):
                if final.get(key) != value and not key.startswith(exempt):
                    warning = (
                        f"[axis.{axis}] sets {key}, but a later axis overrides it; move "
                        f"[axis.{axis}] after that axis"
                    )
                    yield warning, variant
                    break


def _implied_tasks(variants: Sequence[Variant]) -> Iterator[tuple[str, Variant]]:
    """Find loads that are compared with different defaults of `tasks`."""
    by_default: dict[bool, Variant] = {}
    for variant in variants:
        keys = dict(leaves(variant.tables.get("coding", {})))
        if keys.get("kind", "cyclic") == "cyclic" and "tasks" not in keys:
            by_default.setdefault(keys.get("load", 1) != 1, variant)
    if len(by_default) == 2:
        warning = (
            '[coding] tasks defaults to "redrawn" here but to "fixed" for load 1, so a gain may '
            "come from reshuffled data rather than redundancy; set tasks explicitly"
        )
        yield warning, by_default[True]
