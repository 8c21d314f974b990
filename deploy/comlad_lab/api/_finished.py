"""The return values of `comlad.run` and `comlad.study`; both render in notebooks."""

from base64 import b64encode
from functools import cached_property
from html import escape
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import unknown
from comlad.results import data_frame
from comlad.runs import RunReader
from comlad_lab.commands import require_packages
from comlad_lab.histogram import ClassCounts, draw_histograms
from comlad_lab.text import describe_summary
from comlad_server.output_directory import BEST

if TYPE_CHECKING:  # `comlad.run` needs neither pandas nor matplotlib
    from pandas import DataFrame

    from comlad_lab.figures import StyledFigure
    from comlad_lab.study import Report


class FinishedRun:
    """The results of `comlad.run`, in memory.

    Attributes:
        metrics: The final metrics by name, such as "loss" and "site_accuracy"; NaN if not finite.
        site_metrics: The latest metrics that each device reported, by device id.
        best_model: The model that [evaluation] minimize or maximize selected, if any.
        model: The final model, shape (Q,); float64, or float32 for a neural network.
        buffers: Its buffers, such as BatchNorm statistics, shape (B,); empty if it has none.
        summary: The contents of summary.json.
    """

    def __init__(self, directory: Path, data: str | None, classes: ClassCounts | None) -> None:
        reader = RunReader(directory)
        self._rows = reader.rows()
        self._data, self._classes = data, classes
        self.metrics: dict[str, float] = {
            name: np.nan if value is None else value
            for name, value in reader.totals.all_metrics.items()
        }
        self.model: NDArray[np.float64] = np.load(directory / "model.npy")
        saved = directory / "buffers.npy"
        self.buffers: NDArray[Any] = np.load(saved) if saved.exists() else np.empty(0)
        self.summary: dict[str, Any] = reader.ended()
        claims = enumerate(reader.totals.claimed)
        self.site_metrics = {i: dict(each["metrics"]) for i, each in claims if "metrics" in each}
        self.best_model: NDArray[np.float64] | None = None
        if "best" in self.summary:
            self.best_model = np.load(directory / BEST / "model.npy")

    @cached_property
    def rounds(self) -> "DataFrame":
        """One row per round, with the columns of `comlad.results.load`. Requires pandas."""
        return data_frame(self._rows)

    def figure(self, *metrics: str) -> "StyledFigure":
        """Plot the given metrics (default: all) over the rounds."""
        require_packages("matplotlib")
        from comlad_lab.figures import COLORS, drawing

        names = metrics or [*self.metrics] or ["loss"]
        with drawing(4.4 * len(names), 2.8) as figure:
            figure.subplots_adjust(wspace=0.28)
            for number, name in enumerate(names, 1):
                if name not in self.metrics:
                    raise unknown("metric", name, self.metrics)
                points = np.array([(row["rounds"], row.get(name)) for row in self._rows], float)
                axes = figure.add_subplot(1, len(names), number, xlabel="rounds", ylabel=name)
                axes.plot(*points[np.isfinite(points[:, 1])].T, color=COLORS[3])
        return figure

    def class_histogram(self) -> "StyledFigure":
        """Plot the class distribution of each device. The data must have class labels."""
        require_packages("matplotlib")
        return draw_histograms({"": self._classes})

    def __repr__(self) -> str:
        return (f"data: {self._data}\n" if self._data else "") + describe_summary(self.summary)

    def _repr_html_(self) -> str:
        html = f"<pre>{escape(repr(self))}</pre>"
        if self.metrics and find_spec("matplotlib"):
            png = b64encode(self.figure()._repr_png_()).decode()
            html += f'<img alt="metrics over rounds" src="data:image/png;base64,{png}">'
        return html


class FinishedStudy:
    """The results of `comlad.study`; `directory` contains its report, tables and figures."""

    def __init__(self, directory: Path, report: "Report") -> None:
        self.directory, self._report = directory, report

    @cached_property
    def runs(self) -> "DataFrame":
        """One row per run, as in results.csv. Requires pandas."""
        return data_frame(self._report.run_rows())

    @cached_property
    def table(self) -> "DataFrame":
        """One row per table cell with its mean and errors, as in table.csv. Requires pandas."""
        return data_frame(self._report.cell_rows())

    def latex(self) -> str:
        """The tables in LaTeX, as in table.tex. They require the booktabs package."""
        return self._report.latex()

    def figure(self, name: str = "curves") -> "StyledFigure":
        """Draw one of the study's figures, given its file name without the extension."""
        return self._report.figure(name)

    def _repr_markdown_(self) -> str:
        lines = self._report.page(level=4).split("\n\n")
        return "\n\n".join(line for line in lines if not line.startswith("!["))

    __repr__ = _repr_markdown_
