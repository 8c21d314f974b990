"""Warnings about the device that an aggregator such as FLTrust uses as its reference."""

from collections.abc import Iterator

import numpy as np

from comlad.errors import Notice
from comlad.experiment.experiment import Experiment
from comlad.problems.datasets import Data

# The trusted device lacks a class if a random sample of its size would have this many samples of it
# on average. A random sample then lacks that class with a probability below 10⁻⁴.
_MIN_EXPECTED_SAMPLES = 10


def missing_class_warnings(experiment: Experiment, data: Data) -> Iterator[Notice]:
    """Warn if the trusted device's subset lacks classes, unlike the root dataset of FLTrust.

    Such an aggregator then loses accuracy even without an attack, and is an unfair baseline.

    Warns:
        trusted-device-lacks-classes: The trusted device's data lacks some classes, so the
            aggregator suppresses the updates that teach them.
            Fix: Set `aggregator.trusted` to a device with all classes, or list the device in
            `devices.data_copies`.
    """
    trusted = experiment.devices.trusted
    if trusted is None or not experiment.keeps_subsets or not data.has_classes:
        return

    labels = data.train["labels"]
    sizes = data.train["sizes"].astype(np.intp)
    start = int(sizes[:trusted].sum())
    own_labels = labels[start : start + int(sizes[trusted])]
    classes, counts = np.unique(labels, return_counts=True)
    is_present = np.isin(classes, own_labels)
    is_expected = counts * len(own_labels) / len(labels) >= _MIN_EXPECTED_SAMPLES
    if is_present[is_expected].all():
        return

    yield Notice(
        "trusted-device-lacks-classes",
        f"[aggregator] trusted = {trusted}: that device has only {is_present.sum()} of the "
        f"{len(classes)} classes, and the aggregator favors similar updates; trust a device "
        "that has all classes, such as one in devices.data_copies",
        devices=(trusted,),
    )
