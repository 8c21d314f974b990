"""Warn if an axis of a study changes the data split as a side effect.

On non-IID data, the split can matter more than the attack or the defense. An axis that names a key
of the split varies it on purpose. Any other axis can change it in two ways:

- It changes the number of devices that get only copies of samples; see [problem] `split_among`.
- It sets `problem.kind`, which replaces the whole [problem] table.
"""

from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import NamedTuple

from comlad.errors import Notice
from comlad.experiment.experiment import Experiment
from comlad.problems.datasets import SPLIT_KEYS, SampleData
from comlad.rounds.roles import devices_with_copies
from comlad_cli.study.file import Labels, Study, leaves

# The keys of [problem] that determine the samples of each device, and the test samples.
_PROBLEM_KEYS = ("data", "test", "owner", *SPLIT_KEYS)


class _Entry(NamedTuple):
    """A variant, as one of the alternatives on an axis.

    Attributes:
        labels: The variant's labels on all axes.
        label: Its label on this axis.
        settings: The values that determine its split. A key of the experiment has its dotted name.
        named_keys: The dotted names of the keys that the label sets.
    """

    labels: Labels
    label: str
    settings: Mapping[str, object]
    named_keys: frozenset[str]


def split_warnings(
    study: Study, experiments: Mapping[Labels, Experiment]
) -> Iterator[tuple[Notice, Labels]]:
    """Yield at most one warning for each axis, with the labels of a variant that it applies to.

    Args:
        study: The study.
        experiments: The experiment of each valid variant, for any one seed.
    """
    for axis in study.axes:
        warnings = (
            (_warning(axis, first, second, key), second.labels)
            for entries in _alternatives(study, axis, experiments)
            for first, second in combinations(entries, 2)
            if (key := _side_effect(first, second))
        )
        if warning := next(warnings, None):
            yield warning


def _alternatives(
    study: Study, axis: str, experiments: Mapping[Labels, Experiment]
) -> list[list[_Entry]]:
    """Group the variants that differ only on one axis. Those without samples have no split."""
    position = list(study.axes).index(axis)
    groups: dict[Labels, list[_Entry]] = {}
    for labels, experiment in experiments.items():
        problem = experiment.problem
        if not isinstance(problem, SampleData):
            continue

        label = labels[position]
        settings = {f"problem.{key}": getattr(problem, key) for key in _PROBLEM_KEYS}
        settings["devices.count"] = experiment.devices.count
        settings["the number of data subsets by seed"] = [
            _subset_count(experiment, seed) for seed in study.seeds
        ]

        # `leaves` gives each item of a list its own key, such as "problem.sizes.0".
        named_keys = {".".join(key.split(".")[:2]) for key, _ in leaves(study.axes[axis][label])}
        entry = _Entry(
            labels=labels,
            label=label,
            settings=settings,
            named_keys=frozenset(named_keys),
        )
        other_labels = labels[:position] + labels[position + 1 :]
        groups.setdefault(other_labels, []).append(entry)
    return list(groups.values())


def _subset_count(experiment: Experiment, seed: int) -> int:
    devices = experiment.devices
    copies = devices_with_copies(devices, seed) if experiment.splits_among_honest else ()
    return devices.count - len(copies)


def _side_effect(first: _Entry, second: _Entry) -> str | None:
    """The first setting in which two entries' splits differ; None if that is intended."""
    named_keys = first.named_keys | second.named_keys
    changed_keys = [key for key in first.settings if first.settings[key] != second.settings[key]]
    if named_keys.intersection([*changed_keys, "devices.data_copies"]):
        return None
    return next(iter(changed_keys), None)


def _warning(axis: str, first: _Entry, second: _Entry, key: str) -> Notice:
    """The warning for two entries whose splits differ in `key`.

    Warns:
        axis-changes-split: An axis also changes the data split, so its variants train on different
            data.
            Fix: Set `problem.split_among = "all"`, and repeat the keys of the split wherever a
            label sets `problem.kind`.
    """
    return Notice(
        "axis-changes-split",
        f"[axis.{axis}] also changes the data split: {key} is {first.settings[key]} for "
        f'"{first.label}", but {second.settings[key]} for "{second.label}"; set '
        'problem.split_among = "all", and repeat the keys of the split wherever a label sets '
        "problem.kind",
    )
