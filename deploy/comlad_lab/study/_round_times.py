"""The table and the figure that show how runs on emulated links spend their time."""

import math
from collections.abc import Sequence
from statistics import fmean

import numpy as np

from comlad_lab.figures import StyledFigure, drawing
from comlad_lab.study._cells import Cells
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._result_tables import value_name
from comlad_lab.study._run_result import RunResult
from comlad_lab.tables import Table

# The color of each part of a round.
_PARTS = {
    "download": "#0072B2",
    "computation": "#009E73",
    "upload": "#D55E00",
    "latency": "#CC79A7",
    "stalls": "#E69F00",
    "server": "#333333",
    "other": "#BBBBBB",
}

_CAPTION = (
    "Mean milliseconds per round on the slowest device, from the times of its packets. Download "
    "and upload: the link is busy. Latency: one round trip. Stalls: the link is idle during a "
    "transfer, as in TCP slow start, loss recovery or an outage. Server: aggregation. Other: the "
    "rest of the round, such as waiting for other devices."
)


def parts_table(results: StudyResults) -> Table:
    """The duration of a round and of its parts, for each variant."""
    rows = []
    for labels, runs in results.runs.items():
        if parts := _mean_parts(runs):
            total = fmean(run.seconds[-1] / run.rounds[-1] for run in runs)
            rows.append([*labels, *(f"{1000 * x:,.0f}" for x in (total, *parts))])
    axes = list(results.study.axes)
    return Table([*axes, "round", *_PARTS], rows, text_columns=len(axes))


def caption(results: StudyResults) -> str:
    late = [", ".join(x) for x, runs in results.runs.items() if any(r.is_distorted for r in runs)]
    note = f" The emulator fell behind, so these times may be too long: {'; '.join(late)}."
    return _CAPTION + note * bool(late)


def can_draw(cells: Cells) -> bool:
    """Return True if each cell is the time to a target of one variant on emulated links."""
    options, is_timed = cells.options, any(run.round_seconds for run in cells.results.finished)
    is_plain = not (options.form or options.worst or options.mean) and len(cells.values) == 1
    return is_timed and is_plain and cells.at == "seconds" and cells.target is not None


def draw_times(cells: Cells) -> StyledFigure:
    """Draw the time to the target as bars that are divided like the mean round."""
    names, rows = [", ".join(labels) for labels in cells.table], np.arange(len(cells.table))
    with drawing(1 + 3.0 * max(len(cells.columns), 2), 1 + 0.36 * len(names)) as figure:
        panels = figure.subplots(1, len(cells.columns), sharey=True, squeeze=False)[0]
        figure.subplots_adjust(wspace=0.14)
        for axes, column in zip(panels, cells.columns, strict=True):
            means = np.array([row[column].mean for row in cells.table.values()])
            shares = np.array([_shares(cells, labels, column) for labels in cells.table])
            widths, left = np.nan_to_num(means)[:, None] * shares, np.zeros(len(names))
            for (part, color), width in zip(_PARTS.items(), widths.T, strict=True):
                axes.barh(rows, width, 0.66, left=left, color=color, label=part)
                left = left + width
            for row, (mean, end) in enumerate(zip(means, left, strict=True)):
                text = f" {mean:,.1f} s" if math.isfinite(mean) else " not reached"
                axes.text(end, row, text, va="center", color="#333333")
            axes.set_xlim(0, 1.3 * left.max() or 1)
            axes.set_title(column if cells.across else "")
            axes.set_xlabel(f"seconds to {value_name(cells.values[0])} {cells.target:.5g}")
            axes.tick_params(axis="y", length=0)
            axes.grid(axis="y", visible=False)
        panels[0].set_yticks(rows, names)
        panels[0].invert_yaxis()
        offset = 0, 1 + 0.25 / (0.77 * figure.get_figheight())  # above the titles
        panels[0].legend(loc="lower left", bbox_to_anchor=offset, ncols=7, handlelength=1.0)
    return figure


def _shares(cells: Cells, row: Sequence[str], column: str) -> Sequence[float]:
    """The fraction of a round that each part takes; all of it is "other" if none was measured."""
    labels = dict(zip(cells.rows, row, strict=True)) | {cells.across or "": column}
    parts = _mean_parts(cells.results.runs[tuple(labels[x] for x in cells.results.study.axes)])
    return [x / sum(parts) for x in parts] or [float(part == "other") for part in _PARTS]


def _mean_parts(runs: Sequence[RunResult]) -> list[float]:
    if not all(run.round_seconds and run.failure is None for run in runs):
        return []
    return [fmean(run.round_seconds[part] for run in runs) for part in _PARTS]
