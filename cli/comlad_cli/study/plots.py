"""The figures of a study's tables and traffic: heat maps, point plots, bytes and round times.

With `for_paper`, a figure has the width of a paper's column, and its panels are stacked.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.colors import LinearSegmentedColormap

from comlad.wire.byte_units import readable_bytes
from comlad_cli.output.figures import (
    COLUMN_WIDTH_INCHES,
    PAGE_WIDTH_INCHES,
    ROUND_PARTS,
    StyledFigure,
    drawing,
    label_log_ticks,
    power_of_ten,
)
from comlad_cli.output.labels import figure_text, visible_length
from comlad_cli.study.cells import Cell, Cells
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.marks import MISSING_REPLIES, describe_failures, with_marks
from comlad_cli.study.result_tables import mean_parts, value_name
from comlad_cli.study.run_result import ACCURACIES, RunResult
from comlad_server.ledger.accounts import outermost

# In a paper, a row's label is wrapped to this many characters, and a line has this height.
_PAPER_LABEL_CHARACTERS = 18
_PAPER_LINE_INCHES = 0.13
_MAX_COLUMNS_IN_PAPER_COLUMN = 4  # a wider heat map takes the width of the page

# These ticks are roughly evenly spaced on a logit axis. A wide axis uses every second tick.
_ACCURACY_TICKS = (0.01, 0.02, 0.05, 0.1, 0.2, 0.35, 0.5, 0.65, 0.8, 0.9, 0.95, 0.98, 0.99, 0.995)

# The colors run from the worst cell to the best. They differ in lightness, so they also work in
# grayscale.
_HEAT_MAP_COLORS = LinearSegmentedColormap.from_list("shades", ["#F4F7FA", "#8DB9D6", "#0A4A78"])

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


def draw_heat_map(cells: Cells, *, for_paper: bool = False) -> StyledFigure:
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

    row_width = _PAPER_LABEL_CHARACTERS if for_paper else None
    row_names = [figure_text(name, row_width) for name in next(iter(panels.values()))]
    # Many columns need small cells and vertical labels, but marks do not fit into small cells.
    is_dense = len(cells.columns) > 8 and not cells.marks
    heading_width = 9 if for_paper and not is_dense else 16
    headings = [figure_text(column, heading_width) for column in cells.columns]
    if is_dense:
        cell_width = 0.42
        cell_height = 0.25
    else:
        cell_width = max(1.0, 0.2 + 0.08 * max(map(visible_length, headings)))
        cell_height = 0.4
    title_height = 0.3
    width = cell_width * len(headings)
    height = cell_height * len(cells.table) + title_height * (len(panels) - 1)
    if for_paper:
        fits_column = len(headings) <= _MAX_COLUMNS_IN_PAPER_COLUMN
        width = COLUMN_WIDTH_INCHES if fits_column else PAGE_WIDTH_INCHES
        heading_height = 1.2 if is_dense else 0.25 + _paper_row_height(headings)
        row_height = max(0.28, _paper_row_height(row_names))
        height = row_height * len(cells.table) + 0.2 * len(panels) + heading_height

    with drawing(width, height, for_paper=for_paper) as figure:
        grid = figure.subplots(len(panels), 1, sharex=True, squeeze=False)[:, 0]
        if not for_paper:
            space = title_height / (cell_height * len(row_names))
            figure.subplots_adjust(left=0, right=1, bottom=0, top=1, hspace=space)

        shades_by_panel = np.split(_shades(cells), len(panels))
        for axes, title, shades in zip(grid, panels, shades_by_panel, strict=True):
            rows = panels[title]
            axes.imshow(shades, cmap=_HEAT_MAP_COLORS, vmin=0, vmax=1, aspect="auto")
            axes.grid(visible=False)
            axes.set_title(figure_text(title))
            axes.set_xticks(range(len(headings)), headings, rotation=90 if is_dense else 0)
            axes.set_yticks(range(len(rows)), row_names)
            axes.tick_params(length=0)
            axes.spines[:].set_visible(False)
            _write_means(axes, cells, rows=list(rows.values()), shades=shades, is_dense=is_dense)
        grid[-1].set_xlabel(figure_text(cells.across or ""))
    return figure


def _paper_row_height(labels: Sequence[str]) -> float:
    """The height in inches of a row that has room for any of these labels."""
    return 0.05 + _PAPER_LINE_INCHES * max(label.count("\n") + 1 for label in labels)


def _write_means(
    axes: Axes, cells: Cells, rows: Sequence[Mapping[str, Cell]], shades: np.ndarray, is_dense: bool
) -> None:
    """Write each mean into its cell of a heat map."""
    formats = {column: cells.format(column) for column in cells.columns}
    for y, row in enumerate(rows):
        for x, (column, cell) in enumerate(row.items()):
            text = figure_text(cell.shortfall, 8) or formats[column](cell.mean)
            if is_dense and text.startswith("0."):
                text = text.removeprefix("0")
            text = "\n".join([text, *cell.marks])
            color = "#FFFFFF" if shades[y, x] > 0.6 else _TEXT_COLOR
            font_size = 7 if is_dense or cell.marks else None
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


def draw_points(cells: Cells, *, for_paper: bool = False) -> StyledFigure:
    """Plot a table's means with error bars and per-seed values, in one panel per column.

    Accuracies use a logit scale, on which halving the error rate is about the same step everywhere.
    """
    count = len(cells.columns)
    width = 4.0 * count
    height = 0.5 + 0.26 * len(cells.table)
    names = [", ".join(labels) for labels in cells.table]
    with _row_panels((width, height), names, count, gap=0.08, for_paper=for_paper) as drawn:
        figure, panels = drawn
        for axes, column in zip(panels, cells.columns, strict=True):
            column_cells = [row[column] for row in cells.table.values()]
            for y, cell in enumerate(column_cells):
                axes.plot(cell.values, np.full(len(cell.values), y), "|", color="#9FBFD6")
                error = cells.error(cell)
                axes.errorbar(cell.mean, y, xerr=error, fmt="o", color="#0A4A78", markersize=4)
                _write_remark(axes, y, cell)

            value = cells.value_of(column)
            values = np.concatenate([cell.values for cell in column_cells])
            values = values[np.isfinite(values)]
            if values.size == 0:
                axes.set_xticks([])
            elif value in ACCURACIES and cells.target is None:
                _use_logit_scale(axes)
            elif values.min() > 0:
                axes.set_xscale("log")
                label_log_ticks(axes.xaxis, power_of_ten)
            name = value_name(value) if cells.target is None else f"{cells.at} to target"
            axes.set_xlabel(figure_text(name))
            axes.set_title("" if column == value else figure_text(column))
    return figure


def _write_remark(axes: Axes, y: int, cell: Cell) -> None:
    """Write a cell's marks, and the reason why it has no mean, at the start of its row."""
    shortfall = cell.shortfall or ("–" if np.isnan(cell.mean) else "")
    if remark := with_marks(shortfall, cell.marks).strip():
        axes.text(
            0.01, y, remark, va="center", color="#D55E00", transform=axes.get_yaxis_transform()
        )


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


def draw_traffic(results: StudyResults, *, for_paper: bool = False) -> StyledFigure:
    """Draw a device's bytes per round on the left, and in the whole run on the right.

    The left panel compares the payload of both directions with uncompressed float32. The right
    panel includes the protocol overhead and the setup.
    """
    bars = {}  # the finished runs of each row, by its name
    for labels, runs in results.runs.items():
        name = ", ".join(labels)
        if failures := describe_failures(runs):
            name += f" ({failures})"
        if any(run.absences for run in runs):
            name += f" ({MISSING_REPLIES})"
        bars[name] = [run for run in runs if run.failure is None]

    def means(value_of: Callable[[RunResult], float]) -> np.ndarray:
        values = [[value_of(run) for run in runs] or [np.nan] for runs in bars.values()]
        return np.array([np.mean(row) for row in values])

    up = means(lambda run: run.per_round("up", "payload"))
    down = means(lambda run: run.per_round("down", "payload"))
    per_round = means(_bytes_per_round)
    float32 = means(lambda run: run.float32_bytes)
    rounds = means(lambda run: run.axis("traffic")[-1] / run.members)
    setup = means(lambda run: run.setup(run.layer) if run.setup("tcp") > 0 else np.nan)

    round_parts = {"upload": up, "download": down, "protocol overhead": per_round - up - down}
    round_texts = list(map(_describe_payload, up + down, float32, strict=True))
    run_parts = {"all rounds": rounds}
    run_texts = list(map(readable_bytes, rounds))
    if np.isfinite(setup[np.isfinite(rounds)]).all():
        rounds = rounds - setup
        run_parts = {"all rounds": rounds, "setup (once)": setup}
        run_texts = [
            f"{readable_bytes(a)} + {readable_bytes(b)}" for a, b in zip(rounds, setup, strict=True)
        ]

    height = 0.9 + 0.4 * len(bars)
    with _row_panels((10, height), list(bars), count=2, gap=0.08, for_paper=for_paper) as drawn:
        figure, (left, right) = drawn
        if np.isfinite(float32).any():
            rows = np.arange(len(bars))
            style: dict[str, Any] = {"color": _TEXT_COLOR, "linewidth": 1, "linestyle": ":"}
            left.vlines(float32, rows - 0.5, rows + 0.5, label="float32", **style)
        _draw_stacked_bytes(left, round_parts, round_texts, for_paper)
        _draw_stacked_bytes(right, run_parts, run_texts, for_paper)
        width = 30 if for_paper else None
        left.set_xlabel(figure_text("bytes per round and device (labels: payload)", width))
        right.set_xlabel(figure_text("bytes per device in the whole run, with overhead", width))
    return figure


def _bytes_per_round(run: RunResult) -> float:
    """The bytes per round and device in both directions, with all measured protocol overhead."""
    if not run.round_bytes or not all(run.round_bytes.values()):
        return np.nan
    return sum(outermost(layers).median for layers in run.round_bytes.values())


def _describe_payload(payload: float, float32: float) -> str:
    """A bar's label, such as "87 B: 1.7% of float32"."""
    share = payload / float32
    if not np.isfinite(share):
        return readable_bytes(payload)
    percent = f"{share:.0%}" if share >= 0.1 else f"{100 * share:.2g}%"
    return f"{readable_bytes(payload)}: {percent} of float32"


def _draw_stacked_bytes(
    axes: Axes, parts: Mapping[str, np.ndarray], texts: Sequence[str], for_paper: bool
) -> None:
    """Stack the parts of each row's bar, and write the row's text to the right of the bar."""
    ends = np.zeros(len(texts))
    has_value = np.isfinite(np.sum(list(parts.values()), axis=0))
    texts = [text if is_shown else "" for text, is_shown in zip(texts, has_value, strict=True)]
    for name, part in parts.items():
        lengths = np.nan_to_num(part)
        color = _TRAFFIC_COLORS[name]
        bars = axes.barh(
            range(len(texts)), lengths, _BAR_HEIGHT, left=ends, color=color, label=name
        )
        ends = ends + lengths

    background = {"facecolor": "white", "edgecolor": "none", "pad": 1}
    axes.bar_label(bars, texts, padding=5, color=_TEXT_COLOR, bbox=background)
    room = _LABELED_BAR_ROOM * (2 if for_paper else 1)
    axes.set_xlim(0, room * max(axes.dataLim.x1, 1))
    axes.xaxis.set_major_locator(ticker.MaxNLocator(3 if for_paper else 5))
    axes.xaxis.set_major_formatter(ticker.EngFormatter("B"))
    axes.grid(visible=False)
    axes.legend(
        loc="lower left",
        bbox_to_anchor=(-0.02, 1),
        ncols=2 if for_paper else 4,
        handlelength=1.0,
        columnspacing=0.8,
        handletextpad=0.4,
    )


def draw_times(cells: Cells, *, for_paper: bool = False) -> StyledFigure:
    """Draw the time to reach the target as bars, split in proportion to the parts of a round."""
    rows = np.arange(len(cells.table))
    count = len(cells.columns)
    width = 1 + 3.0 * max(count, 2)
    height = 1 + 0.36 * len(rows)
    names = [", ".join(labels) for labels in cells.table]
    with _row_panels((width, height), names, count, gap=0.14, for_paper=for_paper) as drawn:
        figure, panels = drawn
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
            for y, (row, end) in enumerate(zip(cells.table.values(), ends, strict=True)):
                cell = row[column]
                text = cell.shortfall or "not reached"
                if np.isfinite(cell.mean):
                    text = f"{cell.mean:,.1f} s"
                text = with_marks(text, cell.marks)
                axes.text(end, y, f" {text}", va="center", color=_TEXT_COLOR)

            right_limit = 1.3 * ends.max() if ends.any() else 1
            axes.set(xlim=(0, right_limit), title=figure_text(column) if cells.across else "")
            goal = f"{value_name(cells.values[0])} {cells.target:.5g}"
            axes.set_xlabel(figure_text(f"seconds to {goal}"))
            axes.grid(axis="y", visible=False)

        entries = panels[0].get_legend_handles_labels()
        if for_paper:
            figure.legend(*entries, loc="outside upper center", ncols=3, handlelength=1.0)
        else:
            anchor = (0, 1 + 0.25 / (0.77 * height))  # above the titles
            panels[0].legend(loc="lower left", bbox_to_anchor=anchor, ncols=7, handlelength=1.0)
    return figure


def _round_part_fractions(cells: Cells, row: Sequence[str], column: str) -> Sequence[float]:
    """Return the fraction of a round that each of `ROUND_PARTS` takes for one cell.

    If the parts were not measured, the whole round counts as "other".
    """
    labels = cells.labels_of(row, column)
    variant = tuple(labels[axis] for axis in cells.results.study.axes)

    seconds = mean_parts(cells.results.runs[variant])
    if not seconds:
        return [1.0 if part == "other" else 0.0 for part in ROUND_PARTS]
    return [part_seconds / sum(seconds) for part_seconds in seconds]


@contextmanager
def _row_panels(
    size: tuple[float, float], rows: Sequence[str], count: int, *, gap: float, for_paper: bool
) -> Iterator[tuple[StyledFigure, Sequence[Axes]]]:
    """Yield a figure and its panels, which stand side by side and share their labeled rows.

    Args:
        size: The width and the height of the figure in inches.
        rows: The name of each row, from top to bottom.
        count: The number of panels.
        gap: The space between panels, as a fraction of their width.
        for_paper: Whether to stack the panels in a column instead, and ignore `size` and `gap`.
    """
    names = [figure_text(row, _PAPER_LABEL_CHARACTERS if for_paper else None) for row in rows]
    shape = (1, count)
    if for_paper:
        panel_height = 0.8 + _paper_row_height(names) * len(rows)
        size = (COLUMN_WIDTH_INCHES, 0.2 + count * panel_height)
        shape = (count, 1)

    with drawing(*size, for_paper=for_paper) as figure:
        panels = list(figure.subplots(*shape, sharey=True, squeeze=False).flat)
        if not for_paper:
            figure.subplots_adjust(wspace=gap)
        yield figure, panels
        for axes in panels:
            axes.tick_params(axis="y", length=0)
        panels[0].set_yticks(range(len(rows)), names)
        panels[0].set_ylim(len(rows) - 0.5, -0.5)  # includes the rows without any value
