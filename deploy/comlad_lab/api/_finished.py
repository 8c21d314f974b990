"""The results of `comlad.run` and `comlad.study`, which show themselves in a notebook."""

from base64 import b64encode
from functools import cached_property
from html import escape
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import unknown
from comlad.experiment import Prepared
from comlad.results import data_frame
from comlad.runs import RunReader
from comlad_lab.commands import require_packages
from comlad_lab.histogram import count_classes, draw_histograms
from comlad_lab.text import describe_summary

if TYPE_CHECKING:  # `comlad.run` needs neither pandas nor matplotlib
    from pandas import DataFrame

    from comlad_lab.figures import StyledFigure
    from comlad_lab.study import Report


class FinishedRun:
    """The results of `comlad.run`, in memory.

    Attributes:
        metrics: Of the final model by name, such as "loss" and "accuracy"; NaN if not finite.
        model: The final model, shape (Q,); float64, or float32 for a neural network.
        summary: The contents of summary.json.
    """

    def __init__(self, directory: Path, prepared: Prepared) -> None:
        reader = RunReader(directory)
        self._rows = [reader.totals.row(record) for record in reader.read()]
        self._classes = count_classes(prepared)
        self._data = prepared.describe_data()
        self.metrics: dict[str, float] = {
            name: np.nan if value is None else value
            for name, value in reader.totals.metrics.items()
        }
        self.model: NDArray[np.float64] = np.load(directory / "model.npy")
        self.summary: dict[str, Any] = reader.ended()

    @cached_property
    def rounds(self) -> "DataFrame":
        """A row for each round, with the columns of `comlad.results.load`; needs pandas."""
        return data_frame(self._rows)

    def figure(self, *metrics: str) -> "StyledFigure":
        """Draw metrics over the rounds (default: all); raises ConfigError for unknown ones."""
        require_packages("matplotlib")
        from comlad_lab.figures import COLORS, drawing

        names = metrics or [*self.metrics] or ["loss"]
        with drawing(None, (4.4 * len(names), 2.8)) as figure:
            figure.subplots_adjust(wspace=0.28)
            for number, name in enumerate(names, 1):
                if name not in self.metrics:
                    raise unknown("metric", name, self.metrics)
                points = np.array([(row["rounds"], row.get(name)) for row in self._rows], float)
                axes = figure.add_subplot(1, len(names), number, xlabel="rounds", ylabel=name)
                axes.plot(*points[np.isfinite(points[:, 1])].T, color=COLORS[3])
        return figure

    def class_histogram(self) -> "StyledFigure":
        """Draw each device's samples by class; raises ConfigError if the data has no classes."""
        require_packages("matplotlib")
        return draw_histograms(None, {"": self._classes})

    def __repr__(self) -> str:
        return (f"data: {self._data}\n" if self._data else "") + describe_summary(self.summary)

    def _repr_html_(self) -> str:
        is_drawn = self.metrics and find_spec("matplotlib")
        return f"<pre>{escape(repr(self))}</pre>{_image(self.figure()) if is_drawn else ''}"


class FinishedStudy:
    """The results of `comlad.study`.

    Attributes:
        directory: Where its page, tables and figures are.
    """

    def __init__(self, directory: Path, report: "Report") -> None:
        self.directory, self._report = directory, report

    @cached_property
    def runs(self) -> "DataFrame":
        """A row for each run, as in results.csv; needs pandas."""
        return data_frame(self._report.run_rows())

    @cached_property
    def table(self) -> "DataFrame":
        """A row for each cell of the tables, with mean and errors, as in table.csv."""
        return data_frame(self._report.cell_rows())

    def latex(self) -> str:
        """The tables for a paper, as in table.tex; they need the package booktabs."""
        return self._report.latex()

    def figure(self, name: str = "curves") -> "StyledFigure":
        """Draw a figure, named like its file; raises ConfigError if the study has no such."""
        figures = {Path(file).stem: draw for file, draw in self._report.figures().items()}
        if name not in figures:
            raise unknown("figure", name, figures)
        return figures[name](None)

    def __repr__(self) -> str:
        return self._repr_markdown_()

    def _repr_markdown_(self) -> str:
        lines = self._report.page(level=4).split("\n\n")
        return "\n\n".join(line for line in lines if not line.startswith("!["))


def _image(figure: "StyledFigure") -> str:
    data = b64encode(figure._repr_png_()).decode()
    return f'<img alt="metrics over rounds" src="data:image/png;base64,{data}">'
