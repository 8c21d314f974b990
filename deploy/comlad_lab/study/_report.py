"""Write and print the report of a study: tables, figures, raw results and a Markdown page."""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from rich.console import Console

from comlad.config import unknown
from comlad.files import to_csv, write_file
from comlad_lab.figures import StyledFigure
from comlad_lab.histogram import ClassCounts, count_classes, draw_histograms
from comlad_lab.study import _plots as plots
from comlad_lab.study import _result_tables as tables
from comlad_lab.study._cells import Cells
from comlad_lab.study._claims import judge
from comlad_lab.study._file import require_free_axis_names, require_known
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._options import TableOptions
from comlad_lab.study._run_result import to_json
from comlad_lab.study._tuning import Choices
from comlad_lab.study._workers import RunJob
from comlad_lab.tables import Table

# The function that draws each figure of a table, and how to read the figure.
_TABLE_FIGURES = {
    "heatmap": (plots.draw_heat_map, "Darker is better."),
    "points": (plots.draw_points, "Ticks: individual seeds."),
    "time": (plots.draw_times, "Colors: the parts of a mean round."),
}
_SUCCESS = "attack_success_rate"


class Report:
    """The report of a study; `command` is the command line that reproduces it."""

    def __init__(self, results: StudyResults, command: str = "") -> None:
        require_free_axis_names(results.study.axes, results.metrics)
        self.results = results
        self._command = command
        self.claims = judge(results)
        self._held = f"{sum(x.holds for x in self.claims)} of {len(self.claims)} claims hold."
        self._choices = None if results.tuning is None else Choices(results.tuning)
        # The cells of each table, and the name of its figure (empty if it has none).
        self._tables: dict[Cells, str] = {}
        for number, options in enumerate(_with_success_rates(results), 1):
            cells = Cells(results, options)
            suffix = "" if number == 1 else f"-{number}"
            name = _figure_name(cells)
            self._tables[cells] = name and name + suffix
        axes = list(results.study.axes)
        # The axis whose labels each get a row of panels in the curve plots.
        self._panels = next(iter(self._tables)).across or (axes[0] if len(axes) > 1 else None)

    def write(self, out: Path) -> None:
        study = self.results.study
        markdown = [tables.study_table(cells, _bold).to_markdown() for cells in self._tables]
        write_file(out / "table.md", "\n\n".join(markdown) + "\n")
        write_file(out / "table.tex", self.latex())
        write_file(out / "table.csv", to_csv(self.cell_rows()))
        write_file(out / "results.csv", to_csv(self.run_rows()))
        write_file(out / "results.json", json.dumps(self.to_json()) + "\n")
        if self.results.tuning is not None:
            write_file(out / "tuning.csv", to_csv(tables.results_rows(self.results.tuning)))
        if self.results.trials:
            write_file(out / "search.csv", to_csv(tables.search_rows(self.results)))
        for name in self.figures:
            figure = self.figure(name)
            for suffix in (".png", ".pdf") if study.pdf else (".png",):
                figure.write(out / f"{name}{suffix}")
        write_file(out / f"{study.name}.md", self.page())

    def latex(self) -> str:
        return "\n".join(map(tables.to_latex, self._tables))

    def cell_rows(self) -> Iterator[dict[str, Any]]:
        return (row for cells in self._tables for row in tables.cell_rows(cells))

    def run_rows(self) -> Iterator[dict[str, Any]]:
        return tables.results_rows(self.results)

    def figure(self, name: str) -> StyledFigure:
        if name not in self.figures:
            raise unknown("figure", name, self.figures)
        study = self.results.study
        (caption, draw) = self.figures[name]
        figure = draw()
        figure.add_heading(study.title or study.name, f"{caption}\n{tables.conditions(study)}.")
        return figure

    @cached_property
    def figures(self) -> dict[str, tuple[str, Callable[[], StyledFigure]]]:
        """The caption of each figure and the function that draws it, by the stem of its file."""
        figures: dict[str, tuple[str, Callable[[], StyledFigure]]] = {}
        results = self.results
        count = len(self.results.study.seeds)
        for cells, name in self._tables.items():
            if name:
                draw, legend = _TABLE_FIGURES[name.partition("-")[0]]
                text = tables.measured(cells, with_error=draw is plots.draw_points)
                figures[name] = f"{text} {legend}", partial(draw, cells)
        mean = f": mean over {count} seeds" if count > 1 else ", for a single seed"
        for index, metric in enumerate(self._curves()):
            name = tables.value_name(metric).capitalize()
            text = f"{name} during training{mean}." + " Bands: minimum to maximum." * (count > 1)
            curves = partial(plots.draw_curves, results, metric, self._panels)
            figures[f"curves-{metric}" if index else "curves"] = text, curves
        if results.study.engine == "processes" and results.finished:
            text = f"Bytes per round and device, by layer{mean}."
            figures["bytes"] = text, partial(plots.draw_traffic, results)
        if results.study.histogram and results.finished:
            text = "Training samples of each device, by class."
            figures["classes"] = text, lambda: draw_histograms(_classes(results))
        return figures

    def to_json(self, curves: bool = True) -> dict[str, Any]:
        """The contents of results.json; without `curves`, only the last evaluation of each run."""
        study = self.results.study
        choices = {} if self._choices is None else self._choices.methods
        return {
            "name": study.name,
            "title": study.title,
            "seeds": list(study.seeds),
            "experiment": dict(study.experiment),
            "chosen": {", ".join(to): label for to, (label, _) in study.chosen.items()},
            "chosen_at_end": [", ".join(to) for to, choice in choices.items() if choice.is_at_end],
            "claims": [claim.to_json() for claim in self.claims],
            "runs": [
                {"labels": labels, "seed": seed, **to_json(run, curves)}
                for labels, seed, run in self.results.all_runs()
            ],
            "versions": self.results.versions,
        }

    def page(self, level: int = 1) -> str:
        study = self.results.study
        blocks = [f"{'#' * level} {study.title or study.name}", study.text.strip()]
        if self.claims:
            blocks += [self._held, tables.claims_table(self.claims).to_markdown()]
        reasons = [f"- *{x.text}*: {' '.join(x.reasons)}" for x in self.claims if x.reasons]
        if reasons:
            blocks += ["Why some claims do not hold:", "\n".join(reasons)]
        for cells, figure in self._tables.items():
            blocks.append(cells.options.title and _bold(cells.options.title))
            if cells.options.form != "heat map":
                blocks.append(tables.study_table(cells, _bold).to_markdown())
            blocks.append(figure and self._image(figure))
            blocks.append(tables.caption(cells))
        for table, caption in self._extra_tables(_bold):
            blocks += [table.to_markdown(), caption]
        blocks += [self._image(name) for name in self.figures if name not in self._tables.values()]
        if failures := list(self.failures()):
            blocks += ["Failed runs:", "\n".join(failures)]
        versions = self.results.versions.items()  # "build" includes the numpy version
        used = ", ".join(f"{name} {x}" for name, x in versions if name != "numpy")
        origin = f"`{self._command}`: " if self._command else ""
        count = len(self.results.runs) * len(study.seeds)
        blocks.append(f"{origin}{count} runs; {used or 'versions unknown'}.\n")
        return "\n\n".join(filter(None, blocks))

    def print(self, out: Path) -> None:
        console = Console(highlight=False, markup=False)
        shown = [
            (tables.study_table(cells, lambda text: f"* {text}"), tables.caption(cells, "*"))
            for cells in self._tables
            if cells.options.form != "heat map"
        ]
        for table, caption in (*shown, *self._extra_tables(str)):
            table.print(console)
            console.print(f"\n{caption}\n", style="dim")
        if failures := list(self.failures()):
            console.print("Failed runs:", *failures, "", sep="\n")
        for claim in self.claims:
            console.print(f"{'holds' if claim.holds else 'FAILS'}  {claim.text}")
            for text in () if claim.holds else (claim.measured, *claim.reasons):
                console.print(f"       {text}")
        if self.claims:
            print(f"{self._held}\n")
        print(f"results in {out}")

    def _extra_tables(self, emphasize: Callable[[str], str]) -> Iterator[tuple[Table, str]]:
        if self._choices is not None:
            yield tables.tuning_table(self._choices, emphasize)
        if self.results.trials:
            yield tables.search_table(self.results)
        if any(run.round_seconds for run in self.results.finished):
            yield tables.parts_table(self.results)
        if self.results.study.engine == "processes":
            yield tables.traffic_table(self.results)

    def failures(self) -> Iterator[str]:
        """One line per failure message, with the affected variants and seeds."""
        reasons: dict[str, dict[str, list[str]]] = {}
        for labels, seed, run in self.results.all_runs():
            if run.failure is not None:
                variants = reasons.setdefault(run.failure, {})
                variants.setdefault(", ".join(labels.values()), []).append(str(seed))
        for reason, variants in reasons.items():
            failed = [f"{name} (seed {', '.join(own)})".strip() for name, own in variants.items()]
            yield f"- {'; '.join(failed)}: {reason}"

    def _image(self, name: str) -> str:
        alternative = self.figures[name][0].partition(":")[0].partition(". ")[0].rstrip(".")
        return f"![{alternative}]({name}.png)"

    def _curves(self) -> Iterable[str]:
        """The metric of each curve plot; empty if there would be too many curves."""
        if all(cells.options.form == "points" for cells in self._tables):
            return ()
        panels = 1 if self._panels is None else len(self.results.study.axes[self._panels])
        if len(self.results.runs) > plots.MAX_CURVES * panels:
            return ()
        shown = [value for cells in self._tables for value in cells.values]
        known = self.results.metrics
        for metric in self.results.study.curves if known else ():
            require_known("curves", metric, known)
        metrics = dict.fromkeys(self.results.study.curves or shown)
        return [metric for metric in metrics if metric in known] or [self.results.default_metric]


def _figure_name(cells: Cells) -> str:
    """The key of a table's figure in `_TABLE_FIGURES`; empty if it has none."""
    options = cells.options
    is_timed = any(run.round_seconds for run in cells.results.finished)
    is_plain = not (options.form or options.worst or options.mean) and len(cells.values) == 1
    if is_timed and is_plain and cells.at == "seconds" and cells.target is not None:
        return "time"
    is_grid = cells.across is not None and bool(cells.rows) and options.form != "table"
    return "points" if options.form == "points" else "heatmap" if is_grid else ""


def _with_success_rates(results: StudyResults) -> Iterator[TableOptions]:
    """The study's tables; the accuracy hides a backdoor, so a default table gets a companion."""
    measured = [_SUCCESS in run.metrics for run in results.finished]
    if any(_SUCCESS in str(table.value) for table in results.study.tables):
        measured = []
    for table in results.study.tables:
        yield table
        is_complete = all(measured) or not (table.worst or table.mean)
        if table.value is None and table.target is None and any(measured) and is_complete:
            title = "Attack success rate (lower is better)"
            yield replace(table, value=_SUCCESS, title=title, best=None)


def _classes(results: StudyResults) -> dict[str, ClassCounts | None]:
    """The class counts for the first seed, by the labels of the axes that change [problem]."""
    study = results.study
    panels = {}
    axes = [axis for axis, of in study.axes.items() if any("problem" in x for x in of.values())]
    for variant in study.variants():
        title = ", ".join([*(variant.labels[axis] for axis in axes), f"seed {study.seeds[0]}"])
        if title not in panels and results.runs[tuple(variant.labels.values())][0].has_begun:
            tables, data = study.run_of(variant, study.seeds[0])
            prepared = RunJob("", title, tables, study.directory, study.engine, data=data).prepare()
            panels[title] = count_classes(prepared.experiment, prepared.all_data)
    return panels


def _bold(text: str) -> str:
    return f"**{text}**"
