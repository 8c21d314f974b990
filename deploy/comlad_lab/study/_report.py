"""Write the results of a study: tables, figures, all numbers, and a page that shows them."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from comlad.config import require
from comlad_deploy.files import to_csv, write_text
from comlad_lab.figures import StyledFigure
from comlad_lab.histogram import ClassCounts, count_classes, draw_histograms
from comlad_lab.study._cells import Cells
from comlad_lab.study._claims import Verdict, judge
from comlad_lab.study._grid import Results
from comlad_lab.study._plots import (
    MOST_CURVES,
    draw_curves,
    draw_heat_map,
    draw_points,
    draw_traffic,
)
from comlad_lab.study._result_tables import (
    caption,
    cells_rows,
    claims_table,
    results_rows,
    search_rows,
    search_table,
    study_table,
    to_latex,
    traffic_table,
    tuning_caption,
    tuning_table,
    value_name,
)
from comlad_lab.study._run_result import to_json
from comlad_lab.study._tuning import Choices
from comlad_lab.study._workers import Job
from comlad_server.result_files import versions


@dataclass(frozen=True, slots=True)
class _Section:
    """A table on the page, with its figure."""

    cells: Cells
    figure: str = ""


class Report:
    """The results of a study, ready to be written and printed.

    Args:
        results: The results.
        command: The command that gave them, for the page.
    """

    def __init__(self, results: Results, command: str = "") -> None:
        self.results, self._command = results, command
        self.verdicts: Sequence[Verdict] = judge(results)
        self._choices = None if results.tuning is None else Choices(results.tuning)
        self._sections = []
        for number, options in enumerate(results.study.tables, 1):
            cells = Cells(results, options)
            name = "points" if options.form == "points" else "heatmap"
            name += ".png" if number == 1 else f"-{number}.png"
            drawn = cells.across is not None and bool(cells.rows) and options.form != "table"
            drawn |= options.form == "points"
            self._sections.append(_Section(cells, name if drawn else ""))

    def write(self, out: Path) -> None:
        """Write all files to a directory."""
        study = self.results.study
        tables = [study_table(section.cells, _bold).to_markdown() for section in self._sections]
        write_text(out / "table.md", "\n\n".join(tables) + "\n")
        write_text(out / "table.tex", self.latex())
        write_text(out / "table.csv", to_csv(self.cell_rows()))
        write_text(out / "results.csv", to_csv(self.run_rows()))
        write_text(out / "results.json", json.dumps(self.to_json()) + "\n")
        if self.results.tuning is not None:
            write_text(out / "tuning.csv", to_csv(results_rows(self.results.tuning)))
        if self.results.trials:
            write_text(out / "search.csv", to_csv(search_rows(self.results)))
        for name, draw in self.figures().items():
            draw(out / name)
            if study.pdf:
                draw((out / name).with_suffix(".pdf"))
        write_text(out / f"{study.name}.md", self.page())

    def latex(self) -> str:
        """The tables for a paper."""
        return "\n".join(to_latex(section.cells) for section in self._sections)

    def cell_rows(self) -> Iterator[dict[str, Any]]:
        """A row for each cell of the tables."""
        return (row for section in self._sections for row in cells_rows(section.cells))

    def run_rows(self) -> Iterator[dict[str, Any]]:
        """A row for each run."""
        return results_rows(self.results)

    def figures(self) -> dict[str, Callable[[Path | None], StyledFigure]]:
        """The function that draws each figure, by its file name."""
        figures: dict[str, Callable[[Path | None], StyledFigure]] = {}
        for section in self._sections:
            if section.figure:
                draw = draw_points if section.cells.options.form == "points" else draw_heat_map
                figures[section.figure] = partial(draw, cells=section.cells)
        curves = partial(draw_curves, results=self.results, across=self._panels())
        figures |= {name: partial(curves, metric=metric) for name, metric in self._curves().items()}
        if self.results.study.engine == "processes" and self.results.finished:
            figures["bytes.png"] = partial(draw_traffic, results=self.results)
        if self.results.study.histogram and self.results.finished:
            figures["classes.png"] = lambda path: draw_histograms(path, _classes(self.results))
        return figures

    def to_json(self, curves: bool = True) -> dict[str, Any]:
        """All results.

        Args:
            curves: Whether to include the values at each evaluation, and not only the last ones.
        """
        study = self.results.study
        choices = {} if self._choices is None else self._choices.methods
        return {
            "name": study.name,
            "title": study.title,
            "seeds": list(study.seeds),
            "experiment": dict(study.experiment),
            "chosen": {", ".join(to): label for to, (label, _) in study.chosen.items()},
            "chosen_at_end": [", ".join(to) for to, choice in choices.items() if choice.is_at_end],
            "claims": [verdict.to_json() for verdict in self.verdicts],
            "runs": [
                {
                    "labels": dict(zip(study.axes, labels, strict=True)),
                    "seed": seed,
                    **to_json(run, curves),
                }
                for labels, runs in self.results.runs.items()
                for seed, run in zip(study.seeds, runs, strict=True)
            ],
            "versions": {**versions(), "numpy": np.__version__},
        }

    def page(self, level: int = 1, directory: str = "") -> str:
        """The page in Markdown.

        Args:
            level: Of its heading.
            directory: Where the figures are, relative to the page, with a slash.
        """
        study = self.results.study
        lines = [f"{'#' * level} {study.title or study.name}", ""]
        if study.text:
            lines += [study.text.strip(), ""]
        if self.verdicts:
            lines += [*self._claims(), ""]
        for section in self._sections:
            lines += _section(section, directory)
        if self._choices is not None:
            table = tuning_table(self._choices, _bold)
            lines += [table.to_markdown(), "", tuning_caption(self._choices), ""]
        if "classes.png" in self.figures():
            lines += [f"![Samples of each device by class]({directory}classes.png)", ""]
        if self.results.trials:
            title = f"**The attacks chosen, of {len(self.results.trials):,} tried on other seeds**"
            lines += [title, "", search_table(self.results).to_markdown(), ""]
        for figure, metric in self._curves().items():
            lines += [f"![{value_name(metric)} over rounds and bytes]({directory}{figure})", ""]
        if study.engine == "processes":
            lines += [
                "Bytes per round and device:",
                "",
                traffic_table(self.results).to_markdown(),
                "",
            ]
            lines += [f"![Bytes per round and device, by layer]({directory}bytes.png)", ""]
        if failures := list(self.failures()):
            lines += ["Runs that failed:", "", *failures, ""]
        used = ", ".join(f"{name} {version}" for name, version in versions().items())
        origin = f"`{self._command}`: " if self._command else ""
        count = len(self.results.runs) * len(study.seeds)
        lines.append(f"{origin}{count} runs; {used}.")
        return "\n".join([*lines, ""])

    def print(self, out: Path) -> None:
        """Print the tables, why runs failed, the claims, and where the files are."""
        from rich.console import Console

        console = Console(highlight=False)
        for section in self._sections:
            if section.cells.options.form == "heat map":
                continue
            study_table(section.cells, lambda text: f"{text} *").print(console)
            text = caption(section.cells).replace("Bold", "*")
            console.print(f"\n{text}\n", markup=False, style="dim")
        if self._choices is not None:
            tuning_table(self._choices).print(console)
            console.print(f"\n{tuning_caption(self._choices)}\n", markup=False, style="dim")
        if self.results.trials:
            search_table(self.results).print(console)
            console.print(
                "\nThe attacks chosen; search.csv has all that were tried.\n", style="dim"
            )
        if self.results.study.engine == "processes":
            traffic_table(self.results).print(console)
            console.print("\nBytes per round and device.\n", style="dim")
        if failures := list(self.failures()):
            console.print("Runs that failed:", *failures, "", sep="\n", markup=False)
        for verdict in self.verdicts:
            word = "holds" if verdict.holds else "FAILS"
            console.print(f"{word}  {verdict.claim.text}", markup=False)
            if not verdict.holds:
                for text in (verdict.measured, *verdict.reasons):
                    console.print(f"       {text}", markup=False)
        if self.verdicts:
            print(f"{self._held}\n")
        print(f"results in {out}")

    @property
    def _held(self) -> str:
        held = sum(verdict.holds for verdict in self.verdicts)
        return f"{held} of {len(self.verdicts)} claims hold."

    def failures(self) -> Iterator[str]:
        """A line for each reason, with the variants and seeds that it stopped."""
        reasons: dict[str, dict[str, list[str]]] = {}
        for labels, runs in self.results.runs.items():
            for seed, run in zip(self.results.study.seeds, runs, strict=True):
                if run.failure is not None:
                    variants = reasons.setdefault(run.failure, {})
                    variants.setdefault(", ".join(labels), []).append(str(seed))
        for reason, variants in reasons.items():
            failed = [f"{name} (seed {', '.join(own)})".strip() for name, own in variants.items()]
            yield f"- {'; '.join(failed)}: {reason}"

    def _curves(self) -> Mapping[str, str]:
        """The metric of each figure of curves, by file name.

        None if they would be too many, or if the tables are drawn as points instead.
        """
        if all(section.cells.options.form == "points" for section in self._sections):
            return {}
        panels = 1 if (axis := self._panels()) is None else len(self.results.study.axes[axis])
        if len(self.results.runs) > MOST_CURVES * panels:
            return {}
        shown = [value for section in self._sections for value in section.cells.values]
        known = self.results.metrics
        for metric in self.results.study.curves if known else ():
            require(metric in known, "curves", metric, f"must be one of {', '.join(known)}")
        metrics = self.results.study.curves or shown
        metrics = [m for m in dict.fromkeys(metrics) if m in known]
        first, *others = metrics or [self.results.default_metric]
        return {"curves.png": first, **{f"curves-{metric}.png": metric for metric in others}}

    def _panels(self) -> str | None:
        """The axis with a row of panels for each label."""
        across = self._sections[0].cells.across
        axes = list(self.results.study.axes)
        return across or (axes[0] if len(axes) > 1 else None)

    def _claims(self) -> Iterator[str]:
        yield f"{self._held}\n"
        yield claims_table(self.verdicts).to_markdown()
        failed = [verdict for verdict in self.verdicts if verdict.reasons]
        if failed:
            yield "\nExplanations of claims that do not hold:\n"
        for verdict in failed:
            yield f"- *{verdict.claim.text}*: {' '.join(verdict.reasons)}"


def _section(section: _Section, directory: str) -> Iterator[str]:
    """The lines of a table on the page."""
    cells = section.cells
    if cells.options.title:
        yield f"**{cells.options.title}**\n"
    if cells.options.form != "heat map":
        yield f"{study_table(cells, _bold).to_markdown()}\n"
    if section.figure:
        drawn = (
            f"points with {cells.options.error}s" if cells.options.form == "points" else "colours"
        )
        yield f"![The table as {drawn}]({directory}{section.figure})\n"
    yield f"{caption(cells)}\n"


def _classes(results: Results) -> dict[str, ClassCounts | None]:
    """The classes with the first seed, by the labels of the axes that vary [problem]."""
    study, panels = results.study, {}
    axes = [axis for axis, of in study.axes.items() if any("problem" in x for x in of.values())]
    for variant in study.variants():
        title = ", ".join([*(variant.labels[axis] for axis in axes), f"seed {study.seeds[0]}"])
        if title not in panels and results.runs[tuple(variant.labels.values())][0].has_begun:
            tables, data = study.run_of(variant, study.seeds[0])
            job = Job("", title, tables, study.directory, study.engine, data=data)
            panels[title] = count_classes(job.prepare())
    return panels


def _bold(text: str) -> str:
    return f"**{text}**"
