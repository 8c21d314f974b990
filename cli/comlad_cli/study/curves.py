"""The training curves of a study.

Every variant keeps its label, even if none of its runs has a curve. If any of its runs has failed,
they are drawn one by one, because the mean of the survivors would look healthy.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.lines import Line2D

from comlad_cli.output.figures import (
    COLORS,
    COLUMN_WIDTH_INCHES,
    StyledFigure,
    drawing,
    label_log_ticks,
    power_of_ten,
)
from comlad_cli.output.labels import figure_text, visible_length
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.marks import describe_failures, marks_of
from comlad_cli.study.result_tables import value_name
from comlad_cli.study.run_result import ACCURACIES, SCORES, RunResult

# The number of distinct combinations of color and line style.
MAX_CURVES = 24
_DASHES = ("-", (0, (5, 1.5)), (0, (1, 1.2)), (0, (6, 1.5, 1, 1.5)))
_MAX_POINTS_PER_CURVE = 200
# A loss is shown up to this multiple of its initial value. A diverging run would flatten the rest.
_CEILING_FACTOR = 10
# If no run sends more than this multiple of another run's bytes, bytes only repeat the rounds.
_EQUAL_BYTES_RATIO = 1.05

# The line width (in characters) and line height of a curve's label.
_LABEL_WIDTH_CHARACTERS = 24
_LINE_HEIGHT_INCHES = 0.165
# The same measures in a paper's column, for a legend or a title that has the full width.
_PAPER_LINE_CHARACTERS = 44
_PAPER_LINE_INCHES = 0.15
_PAPER_ROW_CHARACTERS = 32  # for all titles of a row whose panels each have a y axis

# The margins next to a panel: for the y axis on its left, and for the curves' labels on its right.
_AXIS_INCHES = 0.65
_LABELS_INCHES = 2.4

_Curves = Mapping[str, Sequence[RunResult]]  # the runs of each curve in a panel, by its label
_Row = Mapping[str, _Curves]  # the curves of each column, by the title of its panel


class _CurveEnd(NamedTuple):
    """The last value of a curve, which is NaN if it has none, and how its label is drawn."""

    value: float
    label: str
    remark: str  # such as "1 of 4 failed"; may be empty
    color: str
    dashes: Any  # a matplotlib line style


def draw_curves(
    results: StudyResults, metric: str, across: Sequence[str], *, for_paper: bool = False
) -> StyledFigure:
    """Plot a metric over the rounds and, if the methods differ in them, over the uplink bytes.

    If the runs used a [network], the first panel shows seconds instead of rounds. Each curve is the
    mean over the seeds, with a band from minimum to maximum. If the runs start at different values,
    each is divided by its initial value, because that spread would hide the progress.

    Args:
        results: The results of the study.
        metric: The name of the metric.
        across: The axes whose labels each get their own row of panels. If there are several, the
            last axis gives the columns. These have separate scales, and replace the byte panels.
        for_paper: Whether to fit the figure into a column, with a legend instead of curve labels.
    """
    name = value_name(metric)
    if metric not in SCORES and _initial_values_differ(results, metric):
        results = _relative_to_initial(results, metric)
        name = f"{name} / initial {name}"

    rows = _rows_of_panels(results, metric, across)
    titled_curves = {title: curves for row in rows for title, curves in row.items()}
    column_count = len(rows[0])
    is_timed = any(run.is_simulated or run.round_seconds for run in results.finished)
    units = ["seconds" if is_timed else "rounds"]
    if column_count == 1 and (is_timed or any(map(_bytes_differ, titled_curves.values()))):
        units.append("bytes")

    curve_count = max(map(len, titled_curves.values()))
    row_height = max(3.3, 0.6 + 0.36 * curve_count)  # room for two-line labels
    size = (column_count * (3.5 + 3.25 * len(units)), row_height * len(rows))
    if for_paper:
        size = (COLUMN_WIDTH_INCHES, 0.3 + 1.45 * len(rows))

    with drawing(*size, for_paper=for_paper) as figure:
        shared_scale: Any = "all" if column_count == 1 else "col"
        grid = figure.subplots(
            len(rows), column_count * len(units), sharey=shared_scale, squeeze=False
        )
        groups = grid.reshape(-1, len(units))  # the panels of a group show the same curves
        ceiling = _ceiling(results, metric)
        ends_by_group = []
        for panels, (title, curves) in zip(groups, titled_curves.items(), strict=True):
            ends = _draw_group(dict(zip(units, panels, strict=True)), curves, metric, ceiling)
            ends_by_group.append(ends)
            panels[0].set_title(figure_text(title))

        for axes in grid[:, 0]:
            axes.set_ylabel(figure_text(name, 22 if for_paper else None))
        axis_names = {"seconds": results.seconds_name, "bytes": "uplink bytes of all devices"}
        for axes, unit in zip(grid[-1], units * column_count, strict=True):
            axes.set_xlabel(figure_text(axis_names.get(unit, unit), 20 if for_paper else None))

        # The positions of the labels depend on the scale, so set it first.
        for axes in grid[0, :column_count]:
            _scale_values(axes, metric, ceiling)
        if for_paper:
            for axes in groups[:, 1:].flat:  # byte counts are too long for half of a column
                axes.tick_params(axis="x", labelrotation=45)
            titled_axes = dict(zip(titled_curves, groups[:, 0], strict=True))
            _add_legend(figure, titled_axes, ends_by_group, column_count)
        else:
            _make_room_for_labels(figure, column_count, row_height)
            for panels, ends in zip(groups, ends_by_group, strict=True):
                _label_ends(panels[-1], ends, show_dashes=curve_count > 1)
    return figure


def _make_room_for_labels(figure: StyledFigure, column_count: int, row_height: float) -> None:
    """Set the margins, so that each column has room for its y axis and its curves' labels."""
    width = figure.get_figwidth()
    margins = _AXIS_INCHES + _LABELS_INCHES
    panel_width = width / column_count - margins
    figure.subplots_adjust(
        left=_AXIS_INCHES / width,
        right=1 - _LABELS_INCHES / width,
        wspace=0.08 if column_count == 1 else margins / panel_width,
        hspace=0.9 / (row_height - 0.9),
    )


def _rows_of_panels(results: StudyResults, metric: str, across: Sequence[str]) -> list[_Row]:
    """Divide the curves into rows and columns. Rows with identical curves are merged."""
    row_axes = across[:-1] or across
    column_axes = across[len(row_axes) :]

    # The runs, indexed as `grid[row][column][curve]`.
    grid: dict[str, dict[str, dict[str, Sequence[RunResult]]]] = {}
    for variant, runs in results.runs.items():
        labels = dict(zip(results.study.axes, variant, strict=True))
        row = ", ".join(labels.pop(axis) for axis in row_axes)
        column = ", ".join(labels.pop(axis) for axis in column_axes)
        curve = ", ".join(labels.values())
        grid.setdefault(row, {}).setdefault(column, {})[curve] = runs

    identical_rows: dict[str, list[str]] = {}  # by their content
    for row, columns in grid.items():
        runs = [run for curves in columns.values() for run in _runs_of(curves)]
        content = [
            (run.rounds, run.uplink, run.metrics.get(metric), run.failure, marks_of([run]))
            for run in runs
        ]
        times = [run.seconds for run in runs if run.is_simulated or run.round_seconds]
        identical_rows.setdefault(repr((content, times)), []).append(row)

    return [
        {_panel_title(names, column): curves for column, curves in grid[names[0]].items()}
        for names in identical_rows.values()
    ]


def _panel_title(rows: Sequence[str], column: str) -> str:
    title = "; ".join(rows)
    return f"{title}, {column}" if column else title


def _runs_of(curves: _Curves) -> list[RunResult]:
    return [run for runs in curves.values() for run in runs]


def _bytes_differ(curves: _Curves) -> bool:
    """Return True if the runs of a panel differ in their uplink bytes per round."""
    trained = [run for run in _runs_of(curves) if run.has_begun and run.rounds[-1] > 0]
    sizes = [run.uplink[-1] / run.rounds[-1] for run in trained]
    return bool(sizes) and max(sizes) > _EQUAL_BYTES_RATIO * min(sizes)


def _initial_values(runs: Iterable[RunResult], metric: str) -> list[float]:
    return [run.metrics[metric][0] for run in runs if metric in run.metrics]


def _initial_values_differ(results: StudyResults, metric: str) -> bool:
    """Return True if the initial values are all positive, and differ by more than 0.1%."""
    initial = _initial_values(results.finished, metric)
    are_positive = bool(initial) and all(value > 0 for value in initial)
    return are_positive and max(initial) > 1.001 * min(initial)


def _relative_to_initial(results: StudyResults, metric: str) -> StudyResults:
    def divided(run: RunResult) -> RunResult:
        curve = run.metrics.get(metric)
        if not curve or not curve[0] > 0:
            return replace(run, metrics={})
        return replace(run, metrics={metric: [value / curve[0] for value in curve]})

    relative = {labels: [divided(run) for run in runs] for labels, runs in results.runs.items()}
    return StudyResults(results.study, relative)


def _ceiling(results: StudyResults, metric: str) -> float:
    """The largest value to show; infinite if the metric has no positive initial value."""
    initial = [value for value in _initial_values(results.finished, metric) if value > 0]
    if metric in SCORES or not initial:
        return math.inf
    return _CEILING_FACTOR * max(initial)


def _draw_group(
    panels: Mapping[str, Axes], curves: _Curves, metric: str, ceiling: float
) -> list[_CurveEnd]:
    """Draw the curves in each panel. The keys of `panels` are the units of their x axes."""
    ends = []
    opacity = min(0.15, 0.6 / len(curves))  # many bands may overlap
    for index, (label, runs) in enumerate(curves.items()):
        # With 6 colors and 4 line styles, the combinations would repeat after 12 curves. Shifting
        # the line styles after every 12 curves doubles that number.
        color = COLORS[index % len(COLORS)]
        dashes = _DASHES[(index + index // 12) % len(_DASHES)]
        measured = [run for run in runs if metric in run.metrics]
        shortfall = _describe_shortfall(runs, len(measured))

        for unit, axes in panels.items():
            if shortfall:
                for run in measured:
                    x, y = _finite_points(run, metric, unit)
                    y = np.minimum(y, ceiling)
                    axes.plot(x, y, color=color, linestyle=dashes, linewidth=0.7)
                    if run.failure is not None:
                        axes.plot(x[-1:], y[-1:], "x", color=color, markersize=5, clip_on=False)
            else:
                x, values = _interpolated(runs, metric, unit)
                low = values.min(axis=0)
                high = values.max(axis=0)
                axes.fill_between(x, low, high, color=color, alpha=opacity, linewidth=0)
                axes.plot(x, values.mean(axis=0), color=color, linestyle=dashes)

        final = math.nan if shortfall else float(np.mean([run.final[metric] for run in runs]))
        remark = ", ".join(filter(None, [shortfall, *marks_of(runs)]))
        ends.append(_CurveEnd(final, label, remark, color, dashes))

    for unit, axes in panels.items():
        _scale_progress(axes, unit)
    return ends


def _describe_shortfall(runs: Sequence[RunResult], measured_count: int) -> str:
    """Say why a variant has no mean curve; empty if it has one."""
    partly_measured = f"{measured_count} of {len(runs)} measured"
    return describe_failures(runs) or (partly_measured if measured_count < len(runs) else "")


def _scale_progress(axes: Axes, unit: str) -> None:
    """Set the x axis: logarithmic for bytes and seconds, and linear for rounds."""
    _, end = axes.get_xlim()
    if unit == "bytes" and axes.dataLim.x1 > 0:
        axes.set_xscale("log")
        label_log_ticks(axes.xaxis, ticker.EngFormatter("B"))
    elif unit == "seconds" and end > 0.1:  # the times are near zero on an unlimited network
        axes.set_xscale("log")
        label_log_ticks(axes.xaxis, power_of_ten)
    else:
        locator = ticker.MaxNLocator("auto", steps=(1, 2, 5, 10), integer=unit == "rounds")
        axes.xaxis.set_major_locator(locator)


def _scale_values(axes: Axes, metric: str, ceiling: float) -> None:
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
    _, top = axes.get_ylim()
    if ceiling < top:
        axes.set_ylim(top=ceiling)
    label_log_ticks(axes.yaxis, power_of_ten)


def _add_legend(
    figure: StyledFigure,
    panels: Mapping[str, Axes],
    ends_by_panel: Sequence[Sequence[_CurveEnd]],
    panels_per_row: int,
) -> None:
    """Name the curves above the figure, and add the remarks of each panel to its title."""
    line_count = 0
    title_width = (
        _PAPER_LINE_CHARACTERS if panels_per_row == 1 else _PAPER_ROW_CHARACTERS // panels_per_row
    )
    for (title, axes), ends in zip(panels.items(), ends_by_panel, strict=True):
        remarks = [f"{end.label} ({end.remark})".strip() for end in ends if end.remark]
        lines = [line for line in (title, "; ".join(remarks)) if line]
        text = figure_text("\n".join(lines), title_width)
        axes.set_title(text)
        line_count += text.count("\n")

    ends = ends_by_panel[0]  # all panels have the same curves
    if ends[0].label:
        texts = [figure_text(end.label, _PAPER_LINE_CHARACTERS) for end in ends]
        column_count = 2 if 2 * max(map(visible_length, texts)) <= _PAPER_LINE_CHARACTERS - 6 else 1
        handles = [Line2D([], [], color=end.color, linestyle=end.dashes) for end in ends]
        figure.legend(handles, texts, loc="outside upper center", ncols=column_count)
        line_count += math.ceil(sum(text.count("\n") + 1 for text in texts) / column_count)
    figure.set_figheight(figure.get_figheight() + _PAPER_LINE_INCHES * line_count)


def _label_ends(axes: Axes, ends: Sequence[_CurveEnd], show_dashes: bool) -> None:
    """Label curves to the right of the axes, near their ends and without overlaps."""
    texts = []
    for end in ends:
        label = f"{end.label} ({end.remark})".strip() if end.remark else end.label
        texts.append(figure_text(label, _LABEL_WIDTH_CHARACTERS))
    most_lines = max(text.count("\n") + 1 for text in texts)

    # All lengths below are fractions of the axes' width or height.
    extent = axes.get_window_extent()
    one_inch = axes.figure.dpi / extent.width
    label_spacing = _LINE_HEIGHT_INCHES * axes.figure.dpi / extent.height * most_lines
    pixels = axes.transData.transform([(1.0, end.value) for end in ends])
    end_heights = axes.transAxes.inverted().transform(pixels)[:, 1]
    # A label without a value goes to the worst end: the top of a loss, or the bottom of a score.
    worst_height = 1.0 if axes.get_yscale() == "log" else label_spacing / 2
    end_heights = np.clip(np.nan_to_num(end_heights, nan=worst_height), 0, 1)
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


def _finite_points(run: RunResult, metric: str, unit: str) -> tuple[np.ndarray, np.ndarray]:
    """The positions and the values of the evaluations of one run that can be drawn."""
    x = np.asarray(run.axis(unit), float)
    y = np.asarray(run.metrics[metric], float)
    is_drawn = np.isfinite(y)
    if unit != "rounds":  # the other axes are logarithmic
        is_drawn &= x > 0
    return x[is_drawn], y[is_drawn]


def _interpolated(
    runs: Sequence[RunResult], metric: str, unit: str
) -> tuple[np.ndarray, np.ndarray]:
    """Interpolate the curves of several runs at common positions.

    Returns:
        The positions in the given unit, of shape (points,), and the metric at those positions, of
        shape (runs, points). A run that is shorter than others keeps its last value.
    """
    run_xs = [np.asarray(run.axis(unit), float) for run in runs]
    x = max(run_xs, key=lambda run_x: run_x[-1])

    kept_indices = np.unique(np.linspace(0, len(x) - 1, _MAX_POINTS_PER_CURVE).astype(int))
    x = x[kept_indices]
    if unit != "rounds":  # the other axes are logarithmic
        x = x[x > 0]

    values = [
        np.interp(x, run_x, run.metrics[metric]) for run_x, run in zip(run_xs, runs, strict=True)
    ]
    return x, np.array(values)
