"""The figures of a study: training curves, heat maps, point plots, traffic and round times."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise
from textwrap import fill
from typing import Any, NamedTuple

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.lines import Line2D

from comlad.wire import readable_bytes
from comlad_lab.output.figures import COLORS, ROUND_PARTS, StyledFigure, drawing
from comlad_lab.study._cells import ACCURACIES, SCORES, Cell, Cells
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._result_tables import mean_parts, value_name
from comlad_lab.study._run_result import RunResult, outermost_bytes

# The number of distinct combinations of color and line style.
MAX_CURVES = 24
_DASHES = ("-", (0, (5, 1.5)), (0, (1, 1.2)), (0, (6, 1.5, 1, 1.5)))
_MAX_POINTS_PER_CURVE = 200
_SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")

# These ticks are roughly evenly spaced on a logit axis. A wide axis uses every second tick.
_ACCURACY_TICKS = (0.01, 0.02, 0.05, 0.1, 0.2, 0.35, 0.5, 0.65, 0.8, 0.9, 0.95, 0.98, 0.99, 0.995)

# The colors run from the worst cell to the best. They differ in lightness, so they also work in
# grayscale.
_HEAT_MAP_COLORS = LinearSegmentedColormap.from_list("shades", ["#F4F7FA", "#8DB9D6", "#0A4A78"])

# The line width (in characters) and line height of a curve's label.
_LABEL_WIDTH_CHARACTERS = 24
_LINE_HEIGHT_INCHES = 0.165

_BAR_HEIGHT = 0.66  # as a fraction of a row
_LABELED_BAR_ROOM = 1.75  # the length of an axis, as a multiple of its longest bar
_TEXT_COLOR = "#333333"

# The color of each part of the bars of `draw_traffic`.
_TRAFFIC_COLORS = {
    "upload": ROUND_PARTS["upload"],
    "download": ROUND_PARTS["download"],
    "protocol overhead": "#BBBBBB",
    "all rounds": "#009E73",
    "setup (once)": "#E69F00",
}


class _CurveEnd(NamedTuple):
    """The last value of a curve, and how its label is drawn."""

    value: float
    label: str
    color: str
    dashes: Any  # a matplotlib line style


def draw_curves(results: StudyResults, metric: str, across: str | None) -> StyledFigure:
    """Plot a metric over the rounds on the left, and over the uplink bytes on the right.

    If the runs used a [network], the left panel shows seconds instead of rounds. Each curve is the
    mean over the seeds, with a band from minimum to maximum. If the runs start at different values,
    each is divided by its initial value, because that spread would hide the progress.

    Args:
        results: The results of the study.
        metric: The name of the metric.
        across: An axis whose labels each get their own row of panels, or None for a single row.
    """
    name = value_name(metric)
    if metric not in SCORES and _initial_values_differ(results, metric):
        results = _relative_to_initial(results, metric)
        name = f"{name} / initial {name}"

    # The runs of each curve, indexed as `panels[title][curve_label]`.
    panels: dict[str, dict[str, Sequence[RunResult]]] = {}
    for variant, runs in results.runs.items():
        labels = dict(zip(results.study.axes, variant, strict=True))
        title = "" if across is None else labels.pop(across)
        panels.setdefault(title, {})[", ".join(labels.values())] = runs

    is_timed = any(run.is_simulated or run.round_seconds for run in results.finished)
    most_curves = max(len(curves) for curves in panels.values())
    height = max(3.3, 0.6 + 0.36 * most_curves)  # room for two-line labels
    with drawing(10, height * len(panels)) as figure:
        grid = figure.subplots(len(panels), 2, sharey=True, squeeze=False)
        figure.subplots_adjust(left=0.065, right=0.76, wspace=0.08, hspace=0.9 / (height - 0.9))

        ends_by_row = []
        for (left, right), (title, curves) in zip(grid, panels.items(), strict=True):
            ends_by_row.append(_draw_row(left, right, curves, metric=metric, is_timed=is_timed))
            left.set_ylabel(name)
            left.set_title(title)

        # The positions of the labels depend on the scale, so set it first.
        _scale_values(grid[0][0], results, metric)
        for (_, right), ends in zip(grid, ends_by_row, strict=True):
            _label_ends(right, ends, show_dashes=most_curves > 1)

        bottom_left, bottom_right = grid[-1]
        bottom_left.set_xlabel(results.seconds_name if is_timed else "rounds")
        bottom_right.set_xlabel("uplink bytes of all devices")
    return figure


def _initial_values_differ(results: StudyResults, metric: str) -> bool:
    """Return True if the initial values are all positive, and differ by more than 0.1%."""
    initial = [run.metrics[metric][0] for run in _finished_with_metric(results.finished, metric)]
    return bool(initial) and min(initial) > 0 and max(initial) > 1.001 * min(initial)


def _relative_to_initial(results: StudyResults, metric: str) -> StudyResults:
    def divided(run: RunResult) -> RunResult:
        curve = run.metrics[metric]
        return replace(run, metrics={metric: [value / curve[0] for value in curve]})

    relative = {}
    for labels, runs in results.runs.items():
        relative[labels] = [divided(run) for run in _finished_with_metric(runs, metric)]
    return StudyResults(results.study, relative)


def _draw_row(
    left: Axes, right: Axes, curves: Mapping[str, Sequence[RunResult]], metric: str, is_timed: bool
) -> list[_CurveEnd]:
    """Draw the curves over rounds or seconds on the left, and over bytes on the right."""
    ends = []
    opacity = min(0.15, 0.6 / len(curves))  # many bands may overlap
    left_unit = "seconds" if is_timed else "rounds"
    for index, (label, runs) in enumerate(curves.items()):
        finished = _finished_with_metric(runs, metric)
        if not finished:
            continue

        # With 6 colors and 4 line styles, the combinations would repeat after 12 curves. Shifting
        # the line styles after every 12 curves doubles that number.
        color = COLORS[index % len(COLORS)]
        dashes = _DASHES[(index + index // 12) % len(_DASHES)]
        final = float(np.mean([run.final[metric] for run in finished]))
        ends.append(_CurveEnd(final, label, color, dashes))

        for axes, unit in ((left, left_unit), (right, "bytes")):
            x, values = _interpolated(finished, metric, unit)
            low = values.min(axis=0)
            high = values.max(axis=0)
            axes.fill_between(x, low, high, color=color, alpha=opacity, linewidth=0)
            axes.plot(x, values.mean(axis=0), color=color, linestyle=dashes)

    _, left_end = left.get_xlim()
    # Use a logarithmic time axis unless the times are near zero, as on an unlimited network.
    if is_timed and left_end > 0.1:
        left.set_xscale("log")
        _label_ticks(left.xaxis, _power_of_ten)
    else:
        left.xaxis.set_major_locator(ticker.MaxNLocator(6, integer=not is_timed))
    right.set_xscale("log")
    _label_ticks(right.xaxis, ticker.EngFormatter("B"))
    return ends


def _scale_values(axes: Axes, results: StudyResults, metric: str) -> None:
    """Set the y axis: linear for accuracies and R², otherwise logarithmic."""
    if metric in ACCURACIES:
        axes.set_ylim(0, 1)
        axes.yaxis.set_major_formatter(ticker.PercentFormatter(1))
        return
    if metric == "r2":  # has no lower bound
        bottom, _ = axes.get_ylim()
        axes.set_ylim(max(bottom, -1), 1)
        return

    axes.set_yscale("log")
    runs = _finished_with_metric(results.finished, metric)
    ceiling = 10 * max((run.metrics[metric][0] for run in runs), default=np.nan)
    _, top = axes.get_ylim()
    if 0 < ceiling < top:
        axes.set_ylim(top=ceiling)  # a run that diverges would flatten all others
    _label_ticks(axes.yaxis, _power_of_ten)


def _label_ends(axes: Axes, ends: Sequence[_CurveEnd], show_dashes: bool) -> None:
    """Label curves to the right of the axes, near their ends and without overlaps."""
    if not ends:
        return

    texts = []
    for end in ends:
        texts.append(
            "\n".join(fill(line, _LABEL_WIDTH_CHARACTERS) for line in end.label.splitlines())
        )
    most_lines = max(text.count("\n") + 1 for text in texts)

    # All lengths below are fractions of the axes' width or height.
    extent = axes.get_window_extent()
    one_inch = axes.figure.dpi / extent.width
    label_spacing = _LINE_HEIGHT_INCHES * axes.figure.dpi / extent.height * most_lines
    pixels = axes.transData.transform([(1.0, end.value) for end in ends])
    end_heights = axes.transAxes.inverted().transform(pixels)[:, 1]
    heights = _spread_apart(end_heights.tolist(), label_spacing)

    indent_inches = 0.5 if show_dashes else 0.125
    for end, text, y in zip(ends, texts, heights, strict=True):
        style: dict[str, Any] = {"color": end.color, "transform": axes.transAxes, "clip_on": False}
        axes.text(1 + indent_inches * one_inch, y, text, va="center", fontweight="bold", **style)
        if show_dashes:
            sample = Line2D(
                (1 + 0.1 * one_inch, 1 + 0.44 * one_inch), (y, y), linestyle=end.dashes, **style
            )
            axes.add_line(sample)


def _spread_apart(heights: Sequence[float], spacing: float) -> list[float]:
    """Move heights apart until any two differ by at least `spacing`. No result exceeds 1."""
    order = sorted(range(len(heights)), key=lambda index: heights[index])
    result = list(heights)
    for below, above in pairwise(order):
        result[above] = max(result[above], result[below] + spacing)

    limit = 1.0
    for index in reversed(order):
        result[index] = min(result[index], limit)
        limit = result[index] - spacing
    return result


def _label_ticks(axis: Axis, formatter: ticker.Formatter | Callable[[float, float], str]) -> None:
    """Label enough ticks of a logarithmic axis, even if it spans less than two decades."""
    low, high = axis.get_view_interval()
    if high < 100 * low:
        locator = ticker.LogLocator(subs=(1, 2, 5)) if high > 4 * low else ticker.AutoLocator()
        axis.set_major_locator(locator)
    axis.set_major_formatter(formatter)
    axis.set_minor_formatter("")


def _power_of_ten(value: float, position: float) -> str:
    """Format a tick such as 10⁻⁵; matplotlib's formatter would require math parsing."""
    mantissa, _, exponent = f"{value:g}".partition("e")
    if not exponent:
        return mantissa
    superscript = str(int(exponent)).translate(_SUPERSCRIPTS)
    return f"10{superscript}" if mantissa == "1" else f"{mantissa}·10{superscript}"


def _finished_with_metric(runs: Sequence[RunResult], metric: str) -> list[RunResult]:
    return [run for run in runs if run.failure is None and metric in run.metrics]


def _interpolated(
    runs: Sequence[RunResult], metric: str, unit: str
) -> tuple[np.ndarray, np.ndarray]:
    """Interpolate the curves of several runs at common positions.

    Returns:
        The positions in the given unit, of shape (points,), and the metric at those positions, of
        shape (runs, points). The positions end where the shortest run ends.
    """
    run_xs = [np.asarray(run.axis(unit), float) for run in runs]
    common_end = min(run_x[-1] for run_x in run_xs)
    first_x = run_xs[0]
    x = np.append(first_x[first_x < common_end], common_end)

    kept_indices = np.unique(np.linspace(0, len(x) - 1, _MAX_POINTS_PER_CURVE).astype(int))
    x = x[kept_indices]
    if unit != "rounds":  # the other axes are logarithmic
        x = x[x > 0]

    values = [
        np.interp(x, run_x, run.metrics[metric]) for run_x, run in zip(run_xs, runs, strict=True)
    ]
    return x, np.array(values)


def draw_heat_map(cells: Cells) -> StyledFigure:
    """Draw the means of a table as a heat map, in which the best cell is darkest.

    If several axes identify a row, each label of the first of them gets its own panel.
    """
    # The cells, indexed as `panels[title][row_name][column]`.
    panels: dict[str, dict[str, dict[str, Cell]]] = {}
    for labels, row in cells.table.items():
        if len(labels) > 1:
            title = labels[0]
            row_name = ", ".join(labels[1:])
        else:
            title = ""
            row_name = labels[0]
        panels.setdefault(title, {})[row_name] = row

    headings = [fill(column, 16) for column in cells.columns]
    is_dense = len(headings) > 8  # many columns need small cells and vertical labels
    if is_dense:
        cell_width = 0.42
        cell_height = 0.25
    else:
        longest = max(len(line) for heading in headings for line in heading.splitlines())
        cell_width = max(1.0, 0.2 + 0.08 * longest)
        cell_height = 0.4
    title_height = 0.3
    height = cell_height * len(cells.table) + title_height * (len(panels) - 1)

    with drawing(cell_width * len(headings), height) as figure:
        grid = figure.subplots(len(panels), 1, sharex=True, squeeze=False)[:, 0]
        rows_per_panel = len(cells.table) / len(panels)
        space = title_height / (cell_height * rows_per_panel)
        figure.subplots_adjust(left=0, right=1, bottom=0, top=1, hspace=space)

        shades_by_panel = np.split(_shades(cells), len(panels))
        for axes, title, shades in zip(grid, panels, shades_by_panel, strict=True):
            rows = panels[title]
            axes.imshow(shades, cmap=_HEAT_MAP_COLORS, vmin=0, vmax=1, aspect="auto")
            axes.grid(visible=False)
            axes.set_title(title)
            axes.set_xticks(range(len(headings)), headings, rotation=90 if is_dense else 0)
            axes.set_yticks(range(len(rows)), list(rows))
            axes.tick_params(length=0)
            axes.spines[:].set_visible(False)
            _write_means(axes, cells, rows=list(rows.values()), shades=shades, is_dense=is_dense)
        grid[-1].set_xlabel(cells.across or "")
    return figure


def _write_means(
    axes: Axes, cells: Cells, rows: Sequence[Mapping[str, Cell]], shades: np.ndarray, is_dense: bool
) -> None:
    """Write each mean into its cell of a heat map."""
    formats = {column: cells.format(column) for column in cells.columns}
    font_size = 7 if is_dense else None
    for y, row in enumerate(rows):
        for x, (column, cell) in enumerate(row.items()):
            text = "failed" if cell.failure else formats[column](cell.mean)
            if is_dense and text.startswith("0."):
                text = text.removeprefix("0")
            color = "#FFFFFF" if shades[y, x] > 0.6 else _TEXT_COLOR
            axes.text(x, y, text, ha="center", va="center", color=color, fontsize=font_size)


def _shades(cells: Cells) -> np.ndarray:
    """The shade of each cell, from 0 for the worst mean to 1 for the best; NaN if missing."""
    means = np.array([[cell.mean for cell in row.values()] for row in cells.table.values()])
    largest_is_best = cells.largest_is_best(cells.columns[0])
    # Losses and costs span orders of magnitude, so their shades follow the logarithm.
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
    width = 4.0 * count
    height = 0.5 + 0.26 * len(cells.table)
    with _row_panels(width, height, rows=cells.table, count=count, gap=0.08) as (figure, panels):
        for axes, column in zip(panels, cells.columns, strict=True):
            column_cells = [row[column] for row in cells.table.values()]
            for y, cell in enumerate(column_cells):
                axes.plot(cell.values, np.full(len(cell.values), y), "|", color="#9FBFD6")
                error = cells.error(cell)
                axes.errorbar(cell.mean, y, xerr=error, fmt="o", color="#0A4A78", markersize=4)

            value = cells.value_of(column)
            if value in ACCURACIES and cells.target is None:
                _use_logit_scale(axes)
            elif min(cell.values.min() for cell in column_cells) > 0:
                axes.set_xscale("log")
                _label_ticks(axes.xaxis, _power_of_ten)
            axes.set_xlabel(value_name(value) if cells.target is None else f"{cells.at} to target")
            axes.set_title("" if column == value else column)
    return figure


def _use_logit_scale(axes: Axes) -> None:
    """Show accuracies on a logit x axis, with ticks in percent."""
    axes.set_xscale("logit", nonpositive="clip")
    low, high = axes.get_xlim()
    is_wide = high * (1 - low) > 200 * low * (1 - high)  # the odds ratio of the ends exceeds 200
    candidates = _ACCURACY_TICKS[::2] if is_wide else _ACCURACY_TICKS
    ticks = [tick for tick in candidates if low <= tick <= high]

    locator = ticker.FixedLocator(ticks) if len(ticks) > 1 else ticker.MaxNLocator(4)
    axes.xaxis.set_major_locator(locator)
    axes.xaxis.set_major_formatter(ticker.PercentFormatter(1))
    axes.xaxis.set_minor_locator(ticker.NullLocator())


def draw_traffic(results: StudyResults) -> StyledFigure:
    """Draw a device's bytes per round on the left, and in the whole run on the right.

    The left panel compares the payload of both directions with uncompressed float32. The right
    panel includes the protocol overhead and the setup.
    """
    bars = {}
    for labels, runs in results.runs.items():
        finished = [run for run in runs if run.failure is None]
        if finished:
            bars[labels] = finished

    def means(value_of: Callable[[RunResult], float]) -> np.ndarray:
        return np.array([np.mean([value_of(run) for run in runs]) for runs in bars.values()])

    up = means(lambda run: run.per_round("up", "payload"))
    down = means(lambda run: run.per_round("down", "payload"))
    per_round = means(_bytes_per_round)
    float32 = means(lambda run: run.float32_bytes)
    rounds = means(lambda run: run.traffic[-1] / run.members)
    setup = means(lambda run: run.totals["setup_bytes"])

    round_parts = {"upload": up, "download": down, "protocol overhead": per_round - up - down}
    round_texts = list(map(_describe_payload, up + down, float32))
    run_parts = {"all rounds": rounds}
    run_texts = list(map(readable_bytes, rounds))
    if np.isfinite(setup).all():
        run_parts["setup (once)"] = setup
        run_texts = [
            f"{readable_bytes(a)} + {readable_bytes(b)}" for a, b in zip(rounds, setup, strict=True)
        ]

    height = 0.9 + 0.4 * len(bars)
    with _row_panels(10, height, rows=bars, count=2, gap=0.08) as (figure, (left, right)):
        if np.isfinite(float32).any():
            rows = np.arange(len(bars))
            style: dict[str, Any] = {"color": _TEXT_COLOR, "linewidth": 1, "linestyle": ":"}
            left.vlines(float32, rows - 0.5, rows + 0.5, label="float32", **style)
        _draw_stacked_bytes(left, round_parts, round_texts)
        _draw_stacked_bytes(right, run_parts, run_texts)
        left.set_xlabel("bytes per round and device (labels: payload)")
        right.set_xlabel("bytes per device in the whole run, with overhead")
    return figure


def _bytes_per_round(run: RunResult) -> float:
    """The bytes per round and device in both directions, with all measured protocol overhead."""
    return sum(
        outermost_bytes(layers) * run.update_share.get(direction, np.nan)
        for direction, layers in run.bytes.items()
    )


def _describe_payload(payload: float, float32: float) -> str:
    """A bar's label, such as "87 B: 1.7% of float32"."""
    share = payload / float32
    if not np.isfinite(share):
        return readable_bytes(payload)
    percent = f"{share:.0%}" if share >= 0.1 else f"{100 * share:.2g}%"
    return f"{readable_bytes(payload)}: {percent} of float32"


def _draw_stacked_bytes(axes: Axes, parts: Mapping[str, np.ndarray], texts: Sequence[str]) -> None:
    """Stack the parts of each row's bar, and write the row's text to the right of the bar."""
    ends = np.zeros(len(texts))
    for name, lengths in parts.items():
        color = _TRAFFIC_COLORS[name]
        bars = axes.barh(
            range(len(texts)), lengths, _BAR_HEIGHT, left=ends, color=color, label=name
        )
        ends = ends + lengths

    background = {"facecolor": "white", "edgecolor": "none", "pad": 1}
    axes.bar_label(bars, texts, padding=5, color=_TEXT_COLOR, bbox=background)
    axes.set_xlim(0, _LABELED_BAR_ROOM * max(axes.dataLim.x1, 1))
    axes.xaxis.set_major_locator(ticker.MaxNLocator(5))
    axes.xaxis.set_major_formatter(ticker.EngFormatter("B"))
    axes.grid(visible=False)
    axes.legend(
        loc="lower left",
        bbox_to_anchor=(-0.02, 1),
        ncols=4,
        handlelength=1.0,
        columnspacing=0.8,
        handletextpad=0.4,
    )


def draw_times(cells: Cells) -> StyledFigure:
    """Draw the time to reach the target as bars, split in proportion to the parts of a round."""
    rows = np.arange(len(cells.table))
    count = len(cells.columns)
    width = 1 + 3.0 * max(count, 2)
    height = 1 + 0.36 * len(rows)
    with _row_panels(width, height, rows=cells.table, count=count, gap=0.14) as (figure, panels):
        for axes, column in zip(panels, cells.columns, strict=True):
            means = np.array([row[column].mean for row in cells.table.values()])
            shares = np.array(
                [_round_part_fractions(cells, labels, column) for labels in cells.table]
            )
            lengths = np.nan_to_num(means)[:, None] * shares  # shape (rows, parts)

            ends = np.zeros(len(rows))
            for (part, color), length in zip(ROUND_PARTS.items(), lengths.T, strict=True):
                axes.barh(rows, length, _BAR_HEIGHT, left=ends, color=color, label=part)
                ends = ends + length
            for row, (mean, end) in enumerate(zip(means, ends, strict=True)):
                text = f" {mean:,.1f} s" if np.isfinite(mean) else " not reached"
                axes.text(end, row, text, va="center", color=_TEXT_COLOR)

            right_limit = 1.3 * ends.max() if ends.any() else 1
            axes.set(xlim=(0, right_limit), title=column if cells.across else "")
            axes.set_xlabel(f"seconds to {value_name(cells.values[0])} {cells.target:.5g}")
            axes.grid(axis="y", visible=False)

        above_titles = (0, 1 + 0.25 / (0.77 * height))
        panels[0].legend(loc="lower left", bbox_to_anchor=above_titles, ncols=7, handlelength=1.0)
    return figure


def _round_part_fractions(cells: Cells, row: Sequence[str], column: str) -> Sequence[float]:
    """Return the fraction of a round that each of `ROUND_PARTS` takes for one cell.

    If the parts were not measured, the whole round counts as "other".
    """
    labels = dict(zip(cells.rows, row, strict=True))
    if cells.across is not None:
        labels[cells.across] = column
    variant = tuple(labels[axis] for axis in cells.results.study.axes)

    seconds = mean_parts(cells.results.runs[variant])
    if not seconds:
        return [1.0 if part == "other" else 0.0 for part in ROUND_PARTS]
    return [part_seconds / sum(seconds) for part_seconds in seconds]


@contextmanager
def _row_panels(
    width: float, height: float, rows: Collection[Sequence[str]], count: int, gap: float
) -> Iterator[tuple[StyledFigure, Sequence[Axes]]]:
    """Yield a figure and its panels, which stand side by side and share their labeled rows.

    Args:
        width: The width of the figure in inches.
        height: The height of the figure in inches.
        rows: The labels of each row, from top to bottom.
        count: The number of panels.
        gap: The space between panels, as a fraction of their width.
    """
    with drawing(width, height) as figure:
        panels = figure.subplots(1, count, sharey=True, squeeze=False)[0]
        figure.subplots_adjust(wspace=gap)
        yield figure, panels
        for axes in panels:
            axes.tick_params(axis="y", length=0)
        panels[0].set_yticks(range(len(rows)), [", ".join(labels) for labels in rows])
        panels[0].invert_yaxis()
