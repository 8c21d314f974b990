"""The figures of a study: training curves, heat maps, point plots, traffic and round times."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise
from textwrap import fill
from typing import Any

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.lines import Line2D

from comlad_lab.figures import COLORS, LAYERS, ROUND_PARTS, StyledFigure, drawing
from comlad_lab.study._cells import ACCURACIES, SCORES, Cell, Cells
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._result_tables import mean_parts, value_name
from comlad_lab.study._run_result import RunResult

# The number of distinct combinations of color and line style.
MAX_CURVES = 24
_DASHES = ("-", (0, (5, 1.5)), (0, (1, 1.2)), (0, (6, 1.5, 1, 1.5)))
_POINTS = 200
_SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")

# Roughly evenly spaced on a logit axis. A wide axis uses every second tick.
_ACCURACY_TICKS = (0.01, 0.02, 0.05, 0.1, 0.2, 0.35, 0.5, 0.65, 0.8, 0.9, 0.95, 0.98, 0.99, 0.995)

# From worst to best. The shades differ in lightness, so they also work in grayscale.
_SHADES = LinearSegmentedColormap.from_list("shades", ["#F4F7FA", "#8DB9D6", "#0A4A78"])

# The line width (in characters) and line height of a curve's label.
_LABEL_WIDTH = 24
_LINE_INCHES = 0.165
# The last value, the label, the color and the line style of a curve.
CurveEnd = tuple[float, str, str, Any]


def draw_curves(results: StudyResults, metric: str, across: str | None) -> StyledFigure:
    """Plot a metric over rounds (seconds with a [network]) and bytes; `across` adds rows of panels.

    Each curve is the mean over the seeds, with a band from minimum to maximum. If the initial
    values differ, each run is divided by its own; otherwise that spread would hide the progress.
    """
    name = value_name(metric)
    starts = [run.metrics[metric][0] for run in _finished(results.finished, metric)]
    is_spread = bool(starts) and min(starts) > 0 and max(starts) > 1.001 * min(starts)
    if is_spread and metric not in SCORES:
        results = _relative_to_initial(results, metric)
        name = f"{name} / initial {name}"
    panels: dict[str, dict[str, Sequence[RunResult]]] = {}
    for labels, runs in results.runs.items():
        chosen = dict(zip(results.study.axes, labels, strict=True))
        panel = "" if across is None else chosen.pop(across)
        panels.setdefault(panel, {})[", ".join(chosen.values())] = runs
    is_timed = any(run.is_simulated or run.round_seconds for run in results.finished)
    count = max(map(len, panels.values()))
    height = max(3.3, 0.6 + 0.36 * count)  # room for two-line labels
    with drawing(10, height * len(panels)) as figure:
        grid = figure.subplots(len(panels), 2, sharey=True, squeeze=False)
        figure.subplots_adjust(left=0.065, right=0.76, wspace=0.08, hspace=0.9 / (height - 0.9))
        ends = []
        for (left, right), (panel, curves) in zip(grid, panels.items(), strict=True):
            ends.append(_draw_row(left, right, curves, metric, is_timed))
            left.set_ylabel(name)
            left.set_title(panel)
        _scale_values(grid[0][0], results, metric)
        for (_, right), own in zip(grid, ends, strict=True):
            _label_ends(right, own, show_dashes=count > 1)
        grid[-1][0].set_xlabel(results.seconds_name if is_timed else "rounds")
        grid[-1][1].set_xlabel("uplink bytes of all devices")
    return figure


def _relative_to_initial(results: StudyResults, metric: str) -> StudyResults:
    def divided(run: RunResult) -> RunResult:
        values = [value / run.metrics[metric][0] for value in run.metrics[metric]]
        return replace(run, metrics={metric: values})

    runs = {of: [*map(divided, _finished(own, metric))] for of, own in results.runs.items()}
    return StudyResults(results.study, runs)


def _draw_row(
    left: Axes, right: Axes, curves: Mapping[str, Sequence[RunResult]], metric: str, is_timed: bool
) -> list[CurveEnd]:
    ends, opacity = [], min(0.15, 0.6 / len(curves))  # many bands may overlap
    for index, (name, runs) in enumerate(curves.items()):
        if not (finished := _finished(runs, metric)):
            continue
        # Without the shift, the combinations of color and dashes would repeat after 12 curves.
        color = COLORS[index % len(COLORS)]
        dash = _DASHES[(index + index // 12) % len(_DASHES)]
        ends.append((float(np.mean([run.final[metric] for run in finished])), name, color, dash))
        for axes, kind in ((left, "seconds" if is_timed else "rounds"), (right, "bytes")):
            x, values = _interpolated(finished, metric, kind)
            low = values.min(axis=0)
            high = values.max(axis=0)
            mean = values.mean(axis=0)
            axes.fill_between(x, low, high, color=color, alpha=opacity, linewidth=0)
            axes.plot(x, mean, color=color, linestyle=dash)
    if is_timed and left.get_xlim()[1] > 0.1:  # an unlimited network takes no time
        left.set_xscale("log")
        _label_ticks(left.xaxis, _power_of_ten)
    else:
        left.xaxis.set_major_locator(ticker.MaxNLocator(6, integer=not is_timed))
    right.set_xscale("log")
    _label_ticks(right.xaxis, ticker.EngFormatter("B"))
    return ends


def _scale_values(axes: Axes, results: StudyResults, metric: str) -> None:
    if metric in ACCURACIES:
        axes.set_ylim(0, 1)
        axes.yaxis.set_major_formatter(ticker.PercentFormatter(1))
        return
    if metric == "r2":  # has no lower bound
        axes.set_ylim(max(axes.get_ylim()[0], -1), 1)
        return
    axes.set_yscale("log")
    runs = _finished(results.finished, metric)
    first = max((run.metrics[metric][0] for run in runs), default=np.nan)
    if np.isfinite(first) and axes.get_ylim()[1] > 10 * first > 0:
        axes.set_ylim(top=10 * first)  # a run that diverges would flatten all others
    _label_ticks(axes.yaxis, _power_of_ten)


def _label_ends(axes: Axes, ends: Sequence[CurveEnd], show_dashes: bool) -> None:
    """Label curves to the right of the axes, near their ends and without overlaps."""
    if not ends:
        return
    values, labels, colors, dashes = zip(*ends, strict=True)
    texts = ["\n".join(fill(line, _LABEL_WIDTH) for line in label.splitlines()) for label in labels]
    extent = axes.get_window_extent()
    lines = max(text.count("\n") + 1 for text in texts)
    inch = axes.figure.dpi / extent.width
    pitch = _LINE_INCHES * axes.figure.dpi / extent.height * lines
    points = axes.transData.transform([(1.0, value) for value in values])
    heights = _spread(axes.transAxes.inverted().transform(points)[:, 1].tolist(), pitch)
    for text, color, dash, y in zip(texts, colors, dashes, heights, strict=True):
        style: dict[str, Any] = {"color": color, "transform": axes.transAxes, "clip_on": False}
        x = 1 + (0.5 if show_dashes else 0.125) * inch
        axes.text(x, y, text, va="center", fontweight="bold", **style)
        if show_dashes:
            sample = Line2D((1 + 0.1 * inch, 1 + 0.44 * inch), (y, y), linestyle=dash, **style)
            axes.add_line(sample)


def _spread(heights: Sequence[float], pitch: float) -> list[float]:
    """Move heights apart until any two differ by at least `pitch`; none exceeds 1."""
    order = sorted(range(len(heights)), key=lambda index: heights[index])
    result = list(heights)
    for below, above in pairwise(order):
        result[above] = max(result[above], result[below] + pitch)
    limit = 1.0
    for index in reversed(order):
        result[index] = min(result[index], limit)
        limit = result[index] - pitch
    return result


def _label_ticks(axis: Axis, text: ticker.Formatter | Callable[[float, float], str]) -> None:
    """Label enough ticks of a logarithmic axis, even if it spans less than two decades."""
    low, high = axis.get_view_interval()
    if high < 100 * low:
        locator = ticker.LogLocator(subs=(1, 2, 5)) if high > 4 * low else ticker.AutoLocator()
        axis.set_major_locator(locator)
    axis.set_major_formatter(text)
    axis.set_minor_formatter("")


def _power_of_ten(value: float, _: float) -> str:
    """Format a number such as 10⁻⁵; matplotlib's formatter would require math parsing."""
    mantissa, _e, exponent = f"{value:g}".partition("e")
    if not exponent:
        return mantissa
    power = f"10{str(int(exponent)).translate(_SUPERSCRIPTS)}"
    return power if mantissa == "1" else f"{mantissa}·{power}"


def _finished(runs: Sequence[RunResult], metric: str) -> list[RunResult]:
    return [run for run in runs if run.failure is None and metric in run.metrics]


def _interpolated(runs: Sequence[RunResult], metric: str, kind: str) -> tuple[np.ndarray, ...]:
    """The x values that all runs reach, and each run's metric interpolated at them."""
    axes = [np.asarray(run.axis(kind), float) for run in runs]
    last = min(axis[-1] for axis in axes)
    x = np.append(axes[0][axes[0] < last], last)
    x = x[np.unique(np.linspace(0, len(x) - 1, _POINTS).astype(int))]
    x = x if kind == "rounds" else x[x > 0]  # the other axes are logarithmic
    values = [np.interp(x, axis, run.metrics[metric]) for axis, run in zip(axes, runs, strict=True)]
    return x, np.array(values)


def draw_heat_map(cells: Cells) -> StyledFigure:
    """Draw a table's means as a heat map (best is darkest); a second row axis adds panels."""
    panels: dict[str, dict[str, dict[str, Cell]]] = {}
    for labels, row in cells.table.items():
        title, name = (labels[0], ", ".join(labels[1:])) if len(labels) > 1 else ("", labels[0])
        panels.setdefault(title, {})[name] = row
    columns = [fill(column, 16) for column in cells.columns]
    longest = max(len(line) for column in columns for line in column.splitlines())
    is_dense = len(columns) > 8  # then use small cells and vertical labels
    width = 0.42 if is_dense else max(1.0, 0.2 + 0.08 * longest)
    row_height = 0.25 if is_dense else 0.4
    title_height = 0.3
    height = row_height * len(cells.table) + title_height * (len(panels) - 1)
    with drawing(width * len(columns), height) as figure:
        grid = figure.subplots(len(panels), 1, sharex=True, squeeze=False)[:, 0]
        rows = len(cells.table) / len(panels)
        space = title_height / (row_height * rows)
        figure.subplots_adjust(left=0, right=1, bottom=0, top=1, hspace=space)
        shades = _shades(cells)
        formats = {column: cells.format(column) for column in cells.columns}
        for axes, (title, panel) in zip(grid, panels.items(), strict=True):
            own = shades[: len(panel)]
            shades = shades[len(panel) :]
            axes.imshow(own, cmap=_SHADES, vmin=0, vmax=1, aspect="auto")
            axes.grid(visible=False)
            axes.set_title(title)
            axes.set_xticks(range(len(columns)), columns, rotation=90 if is_dense else 0)
            axes.set_yticks(range(len(panel)), list(panel))
            axes.tick_params(length=0)
            axes.spines[:].set_visible(False)
            for y, row in enumerate(panel.values()):
                for x, (column, cell) in enumerate(row.items()):
                    color = "#FFFFFF" if own[y, x] > 0.6 else "#333333"
                    text = "failed" if cell.failure else formats[column](cell.mean)
                    size = 7 if is_dense else None
                    text = text[1:] if is_dense and text.startswith("0.") else text
                    axes.text(x, y, text, ha="center", va="center", color=color, fontsize=size)
        grid[-1].set_xlabel(cells.across or "")
    return figure


def _shades(cells: Cells) -> np.ndarray:
    """The shade of each cell, from 0 for the worst mean to 1 for the best; NaN if missing."""
    means = np.array([[cell.mean for cell in row.values()] for row in cells.table.values()])
    largest_is_best = cells.largest_is_best(cells.columns[0])
    values = means if largest_is_best else np.log(np.maximum(means, 1e-300))
    finite = values[np.isfinite(values)]
    if finite.size == 0 or np.ptp(finite) == 0:
        return np.where(np.isfinite(values), 0.0, np.nan)
    shades: np.ndarray = (values - finite.min()) / np.ptp(finite)
    return shades if largest_is_best else 1 - shades


def draw_points(cells: Cells) -> StyledFigure:
    """Plot a table's means with error bars and per-seed values, in one panel per column.

    Accuracies use a logit scale, on which halving the error rate is about the same step everywhere.
    """
    count = len(cells.columns)
    height = 0.5 + 0.26 * len(cells.table)
    with _row_panels(4.0 * count, height, cells.table, count, 0.08) as (figure, panels):
        for axes, column in zip(panels, cells.columns, strict=True):
            value = cells.value_of(column)
            for y, row in enumerate(cells.table.values()):
                cell = row[column]
                axes.plot(cell.values, np.full(len(cell.values), y), "|", color="#9FBFD6")
                error = cells.error(cell)
                axes.errorbar(cell.mean, y, xerr=error, fmt="o", color="#0A4A78", markersize=4)
            if value in ACCURACIES and cells.target is None:
                axes.set_xscale("logit", nonpositive="clip")
                low, high = axes.get_xlim()
                is_wide = high * (1 - low) > 200 * low * (1 - high)
                ticks = [tick for tick in _ACCURACY_TICKS[:: 1 + is_wide] if low <= tick <= high]
                locator = ticker.FixedLocator(ticks) if ticks[1:] else ticker.MaxNLocator(4)
                axes.xaxis.set_major_locator(locator)
                axes.xaxis.set_major_formatter(ticker.PercentFormatter(1))
                axes.xaxis.set_minor_locator(ticker.NullLocator())
            elif min(row[column].values.min() for row in cells.table.values()) > 0:
                axes.set_xscale("log")
                _label_ticks(axes.xaxis, _power_of_ten)
            axes.set_xlabel(value_name(value) if cells.target is None else f"{cells.at} to target")
            axes.set_title("" if column == value else column)
    return figure


def draw_traffic(results: StudyResults) -> StyledFigure:
    finished = {of: [x for x in runs if x.failure is None] for of, runs in results.runs.items()}
    bars = {labels: runs for labels, runs in finished.items() if runs}
    with _row_panels(10, 0.9 + 0.36 * len(bars), bars, 2, 0.06) as (figure, panels):
        for axes, way, verb in zip(panels, ("up", "down"), ("sent", "received"), strict=True):
            below = np.zeros(len(bars))
            for layer, (label, color) in LAYERS.items():
                if all(layer in run.bytes[way] for run in results.finished):
                    sizes = ([x.per_round(x.bytes[way][layer]) for x in of] for of in bars.values())
                    ends = np.array([*map(np.mean, sizes)])
                    rows = range(len(bars))
                    drawn = axes.barh(rows, ends - below, 0.66, below, color=color, label=label)
                    below = ends
            axes.bar_label(drawn, [f"{end:,.0f}" for end in below], padding=4, color="#333333")
            axes.set(xlim=(0, 1.15 * below.max()), xlabel=f"bytes {verb} per round and device")
            axes.xaxis.set_major_formatter(ticker.EngFormatter("B"))
            axes.grid(axis="y", visible=False)
        panels[0].legend(loc="lower left", bbox_to_anchor=(-0.02, 1), ncols=4, handlelength=1.0)
    return figure


def draw_times(cells: Cells) -> StyledFigure:
    """Draw the time to the target as bars that are divided like the mean round."""
    rows = np.arange(len(cells.table))
    count = len(cells.columns)
    width = 1 + 3.0 * max(count, 2)
    height = 1 + 0.36 * len(rows)
    with _row_panels(width, height, cells.table, count, 0.14) as (figure, panels):
        for axes, column in zip(panels, cells.columns, strict=True):
            means = np.array([row[column].mean for row in cells.table.values()])
            shares = np.array([_shares(cells, labels, column) for labels in cells.table])
            lengths = np.nan_to_num(means)[:, None] * shares
            left = np.zeros(len(rows))
            for (part, color), length in zip(ROUND_PARTS.items(), lengths.T, strict=True):
                axes.barh(rows, length, 0.66, left=left, color=color, label=part)
                left = left + length
            for row, (mean, end) in enumerate(zip(means, left, strict=True)):
                text = f" {mean:,.1f} s" if np.isfinite(mean) else " not reached"
                axes.text(end, row, text, va="center", color="#333333")
            axes.set(xlim=(0, 1.3 * left.max() or 1), title=column if cells.across else "")
            axes.set_xlabel(f"seconds to {value_name(cells.values[0])} {cells.target:.5g}")
            axes.grid(axis="y", visible=False)
        offset = 0, 1 + 0.25 / (0.77 * height)  # above the titles
        panels[0].legend(loc="lower left", bbox_to_anchor=offset, ncols=7, handlelength=1.0)
    return figure


def _shares(cells: Cells, row: Sequence[str], column: str) -> Sequence[float]:
    """The fraction of a round that each part takes; all of it is "other" if none was measured."""
    labels = dict(zip(cells.rows, row, strict=True)) | {cells.across or "": column}
    parts = mean_parts(cells.results.runs[tuple(labels[x] for x in cells.results.study.axes)])
    return [x / sum(parts) for x in parts] or [float(part == "other") for part in ROUND_PARTS]


@contextmanager
def _row_panels(
    width: float, height: float, rows: Collection[Sequence[str]], count: int, gap: float
) -> Iterator[tuple[StyledFigure, Sequence[Axes]]]:
    """A figure with panels side by side, which share one labeled row per variant."""
    with drawing(width, height) as figure:
        panels = figure.subplots(1, count, sharey=True, squeeze=False)[0]
        figure.subplots_adjust(wspace=gap)
        yield figure, panels
        for axes in panels:
            axes.tick_params(axis="y", length=0)
        panels[0].set_yticks(range(len(rows)), [", ".join(labels) for labels in rows])
        panels[0].invert_yaxis()
