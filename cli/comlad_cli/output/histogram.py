"""Histograms of each device's classes, which show how non-IID the data is."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.problems.datasets import Data
from comlad.rounds.roles import byzantine_devices

if TYPE_CHECKING:  # matplotlib is optional
    from matplotlib.axes import Axes

    from comlad_cli.output.figures import StyledFigure

_MAX_CLASSES_IN_LEGEND = 20


@dataclass(frozen=True, slots=True, eq=False)
class ClassCounts:
    """The number of training samples of each class in each subset of the training data."""

    counts: NDArray[np.intp]  # shape (subsets, classes)
    classes: tuple[str, ...]
    is_by_device: bool  # True if device i trains only on subset i in every round
    byzantine: frozenset[int]  # the subsets that belong to Byzantine devices


def count_classes(experiment: Experiment, data: Data) -> ClassCounts | None:
    """Count the training samples; None if the data has no class labels."""
    if not data.has_classes:
        return None

    classes, class_of_sample = np.unique(data.train["labels"], return_inverse=True)
    sizes = data.train["sizes"].astype(np.intp)
    subset_of_sample = np.repeat(np.arange(len(sizes)), sizes)
    counts = np.zeros((len(sizes), len(classes)), np.intp)
    np.add.at(counts, (subset_of_sample, class_of_sample), 1)

    byzantine: frozenset[int] = frozenset()
    if experiment.keeps_subsets and not experiment.devices.redraw:
        byzantine = frozenset(byzantine_devices(experiment.devices, experiment.seed))

    codes = [int(code) for code in classes]
    if data.encoding and data.encoding.classes:
        # Logistic regression encodes the first class as −1.
        names = tuple(data.encoding.classes[max(code, 0)] for code in codes)
    else:
        names = tuple(str(code) for code in codes)
    return ClassCounts(
        counts=counts, classes=names, is_by_device=experiment.keeps_subsets, byzantine=byzantine
    )


def draw_histograms(
    panels: Mapping[str, ClassCounts | None], *, for_paper: bool = False
) -> StyledFigure:
    """Draw one bar per device, stacked by class. `panels` maps each panel's title to its counts.

    Raises:
        ConfigError: No panel has class counts.
    """
    from matplotlib import colormaps
    from matplotlib.patches import Patch

    from comlad_cli.output.figures import COLUMN_WIDTH_INCHES, drawing
    from comlad_cli.output.labels import figure_text

    shown = {title: data for title, data in panels.items() if data is not None}
    if not shown:
        raise ConfigError("a class histogram requires data with class labels", code="conflict")

    labels = [label for data in shown.values() for label in data.classes]
    classes = dict.fromkeys(labels)
    palette = colormaps["tab10" if len(classes) <= 10 else "tab20"]
    colors = {label: palette(index % palette.N) for index, label in enumerate(classes)}

    width, panel_height = (COLUMN_WIDTH_INCHES, 2.0) if for_paper else (6.5, 3.0)
    with drawing(width, panel_height * len(shown), for_paper=for_paper) as figure:
        if not for_paper:
            figure.subplots_adjust(hspace=0.5)
        for number, (title, data) in enumerate(shown.items(), start=1):
            axes = figure.add_subplot(len(shown), 1, number, ylabel="training samples")
            _draw_panel(axes, figure_text(title), data, colors)
        if len(classes) <= _MAX_CLASSES_IN_LEGEND:
            handles = [
                Patch(color=color, label=figure_text(label)) for label, color in colors.items()
            ]
            handles.reverse()  # the order in which the bars are stacked
            figure.axes[0].legend(
                handles=handles, title="class", loc="center left", bbox_to_anchor=(1, 0.5)
            )
    return figure


def _draw_panel(axes: Axes, title: str, data: ClassCounts, colors: Mapping[str, Any]) -> None:
    from matplotlib.ticker import MaxNLocator

    bottoms = data.counts.cumsum(axis=1) - data.counts
    subsets, classes = data.counts.nonzero()
    shades = []
    for subset, class_index in zip(subsets, classes, strict=True):
        opacity = 0.3 if subset in data.byzantine else 1.0
        shades.append((colors[data.classes[class_index]], opacity))
    axes.bar(subsets, data.counts[subsets, classes], bottom=bottoms[subsets, classes], color=shades)

    tallest = data.counts.sum(axis=1).max()
    axes.set(xlim=(-0.6, len(data.counts) - 0.4), ylim=(0, 1.05 * tallest))
    axes.xaxis.set_major_locator(MaxNLocator(20, integer=True))
    axes.grid(axis="x", visible=False)
    axes.set_title(title)
    name = "device" if data.is_by_device else "subset (devices share or swap them)"
    axes.set_xlabel(f"{name} (pale: Byzantine)" if data.byzantine else name)
