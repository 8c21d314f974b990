"""Warn if an axis of a study changes the data split as a side effect.

On non-IID data, the split can matter more than the attack or the defense. An axis that names a key
of the split varies it on purpose. Any other axis can change it in two ways:

- It changes the number of devices that get only copies of samples; see [problem] `split_among`.
- It sets `problem.kind`, which replaces the whole [problem] table.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from typing import NamedTuple

from comlad.errors import Notice
from comlad.experiment import Experiment
from comlad.problems.datasets import SPLIT_KEYS, SampleData
from comlad.rounds import devices_with_copies
from comlad_lab.study._file import Study, leaves

_Labels = tuple[str, ...]

# The keys of [problem] that determine the samples of each device, and the test samples.
_PROBLEM_KEYS = ("data", "test", "owner", *SPLIT_KEYS)


class _Entry(NamedTuple):
    """A variant, as one of the alternatives on an axis.

    Attributes:
        labels: The variant's labels on all axes.
        label: Its label on this axis.
        settings: The values of the keys that determine its split, by dotted name.
        named_keys: The dotted names of the keys that the label sets.
        subset_counts: The number of devices among which the samples are split, for each seed.
    """

    labels: _Labels
    label: str
    settings: Mapping[str, object]
    named_keys: frozenset[str]
    subset_counts: Sequence[int]


def split_warnings(
    study: Study, experiments: Mapping[_Labels, Experiment]
) -> Iterator[tuple[Notice, _Labels]]:
    """Yield at most one warning for each axis, with the labels of a variant that it applies to.

    Args:
        study: The study.
        experiments: The experiment of each valid variant, for any one seed.

    Warns:
        axis-changes-split: An axis also changes the data split, so its variants train on different
            data.
            Fix: Add the setting that the message names.
    """
    for axis in study.axes:
        warnings = (
            (Notice("axis-changes-split", f"[axis.{axis}] {problem}"), second.labels)
            for entries in _alternatives(study, axis, experiments)
            for first, second in combinations(entries, 2)
            if (problem := _describe_side_effect(first, second))
        )
        if warning := next(warnings, None):
            yield warning


def _alternatives(
    study: Study, axis: str, experiments: Mapping[_Labels, Experiment]
) -> list[list[_Entry]]:
    """Group the variants that differ only on one axis. Those without samples have no split."""
    position = list(study.axes).index(axis)
    groups: dict[_Labels, list[_Entry]] = {}
    for labels, experiment in experiments.items():
        problem = experiment.problem
        if not isinstance(problem, SampleData):
            continue

        label = labels[position]
        settings = {f"problem.{key}": getattr(problem, key) for key in _PROBLEM_KEYS}
        settings["devices.count"] = experiment.devices.count
        # `leaves` gives each item of a list its own key, such as "problem.sizes.0".
        named_keys = {".".join(key.split(".")[:2]) for key, _ in leaves(study.axes[axis][label])}
        entry = _Entry(
            labels=labels,
            label=label,
            settings=settings,
            named_keys=frozenset(named_keys),
            subset_counts=[_subset_count(experiment, seed) for seed in study.seeds],
        )
        other_labels = labels[:position] + labels[position + 1 :]
        groups.setdefault(other_labels, []).append(entry)
    return list(groups.values())


def _subset_count(experiment: Experiment, seed: int) -> int:
    devices = experiment.devices
    copies = devices_with_copies(devices, seed) if experiment.splits_among_honest else ()
    return devices.count - len(copies)


def _describe_side_effect(first: _Entry, second: _Entry) -> str | None:
    """Describe how two entries differ in their split; None if that is intended."""
    named_keys = first.named_keys | second.named_keys
    changed_keys = [key for key in first.settings if first.settings[key] != second.settings[key]]
    if named_keys.intersection([*changed_keys, "devices.data_copies"]):
        return None
    if changed_keys:
        return (
            f'may also change the data split: "{first.label}" and "{second.label}" differ in '
            f"{changed_keys[0]}, because problem.kind replaces the whole table; repeat that key "
            "wherever a label sets problem.kind"
        )

    counts_by_seed = zip(first.subset_counts, second.subset_counts, strict=True)
    unequal_counts = [counts for counts in counts_by_seed if counts[0] != counts[1]]
    if not unequal_counts:
        return None
    first_count, second_count = unequal_counts[0]
    return (
        f"also changes the data split: the samples are split among {first_count} devices "
        f'for "{first.label}", but among {second_count} for "{second.label}", because '
        "attackers with a fixed subset get only copies; to compare them on the same data, set "
        'problem.split_among = "all" in [experiment]'
    )
