"""Histograms of each device's classes, which show how non-IID the data is."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from comlad.datasets import Data
from comlad.errors import ConfigError
from comlad.experiment import Experiment
from comlad.rounds import byzantine_devices

if TYPE_CHECKING:  # matplotlib is optional
    from comlad_lab.figures import StyledFigure

_MAX_IN_LEGEND = 20


@dataclass(frozen=True, slots=True, eq=False)
class ClassCounts:
    """The number of training samples per subset and class."""

    counts: NDArray[np.intp]  # shape (subsets, classes)
    classes: tuple[str, ...]
    is_by_device: bool  # device i trains only on subset i, in every round
    byzantine: frozenset[int]  # the subsets that belong to Byzantine devices


def count_classes(experiment: Experiment, data: Data) -> ClassCounts | None:
    """Count the training samples; None if the data has no class labels."""
    if not data.has_classes:
        return None
    classes, codes = np.unique(data.train["labels"], return_inverse=True)
    sizes = data.train["sizes"].astype(np.intp)
    counts = np.zeros((len(sizes), len(classes)), np.intp)
    np.add.at(counts, (np.repeat(np.arange(len(sizes)), sizes), codes), 1)
    by_device = experiment.keeps_subsets
    is_known = by_device and not experiment.devices.redraw
    byzantine = byzantine_devices(experiment.devices, experiment.seed) if is_known else ()
    names = data.encoding and data.encoding.classes
    # Logistic regression encodes the first class as −1.
    labels = tuple(names[max(code, 0)] if names else str(code) for code in map(int, classes))
    return ClassCounts(counts, labels, by_device, frozenset(byzantine))


def draw_histograms(panels: Mapping[str, ClassCounts | None]) -> "StyledFigure":
    """Draw one bar per device, stacked by class, in one panel per title."""
    from matplotlib import colormaps
    from matplotlib.patches import Patch
    from matplotlib.ticker import MaxNLocator

    from comlad_lab.figures import drawing

    if not (shown := {title: data for title, data in panels.items() if data is not None}):
        raise ConfigError("a class histogram requires data with class labels", code="conflict")
    classes = dict.fromkeys(label for data in shown.values() for label in data.classes)
    palette = colormaps["tab10" if len(classes) <= 10 else "tab20"]
    colors = {label: palette(index % palette.N) for index, label in enumerate(classes)}
    with drawing(6.5, 3.0 * len(shown)) as figure:
        figure.subplots_adjust(hspace=0.5)
        for number, (title, data) in enumerate(shown.items(), 1):
            axes = figure.add_subplot(len(shown), 1, number, ylabel="training samples")
            below = data.counts.cumsum(axis=1) - data.counts
            rows, columns = data.counts.nonzero()
            shades = [
                (colors[data.classes[column]], 0.3 if row in data.byzantine else 1.0)
                for row, column in zip(rows, columns, strict=True)
            ]
            axes.bar(rows, data.counts[rows, columns], bottom=below[rows, columns], color=shades)
            axes.set(xlim=(-0.6, len(below) - 0.4), ylim=(0, 1.05 * data.counts.sum(axis=1).max()))
            axes.xaxis.set_major_locator(MaxNLocator(20, integer=True))
            axes.grid(axis="x", visible=False)
            axes.set_title(title)
            name = "device" if data.is_by_device else "subset (devices share or swap them)"
            axes.set_xlabel(f"{name} (pale: Byzantine)" if data.byzantine else name)
        if len(classes) <= _MAX_IN_LEGEND:
            keys = [Patch(color=color, label=label) for label, color in colors.items()]
            figure.axes[0].legend(
                handles=keys[::-1], title="class", loc="center left", bbox_to_anchor=(1, 0.5)
            )
    return figure
