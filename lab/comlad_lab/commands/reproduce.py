"""`comlad reproduce`: reproduce the figures of two papers and check their claims."""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from comlad.config import require, unknown_name_error
from comlad.system.files import write_file
from comlad_lab.output.tables import Table
from comlad_lab.study import Changes, Report, RunOptions, complete_study, study_file
from comlad_lab.study.shipped.lad_theory import fig2, fig3, write_theory

_THEORY_FIGURES = {"fig2": fig2, "fig3": fig3}
_STUDIES_BY_FIGURE: Mapping[str, Sequence[str]] = {
    "fig4": ["fig4"],
    "fig5": ["fig5"],
    "fig6": ["fig6"],
    "dm21": ["dm21", "dm21-batches", "dm21-rates", "dm21-linear", "dm21-variance", "dm21-redrawn"],
}
FIGURES = (*_THEORY_FIGURES, *_STUDIES_BY_FIGURE)
_INDEX_TEMPLATE = Path(__file__).with_name("reproduction.md.in")


def reproduce(
    figures: Sequence[str],
    *,
    rounds: int | None,
    seeds: int | None,
    out: Path,
    jobs: int | None,
    extras: bool,
    full: bool,
    as_json: bool,
) -> None:
    """Write a report for each figure, and an index page, to `out`.

    Args:
        figures: Names from `FIGURES`, or "all".
        rounds: The number of rounds (default: as in each study).
        seeds: The number of seeds (default: as in each study).
        out: The output directory. Each report gets a subdirectory.
        jobs: The number of parallel runs (default: one per core).
        extras: Whether to run fig6-extended.toml instead of fig6.toml.
        full: Whether to run dm21-extended.toml instead of dm21.toml.
        as_json: Whether to print the results as JSON.
    """
    known = [*FIGURES, "all"]
    for name in figures:
        if name not in known:
            raise unknown_name_error("figure", name, known)
    selected = [name for name in FIGURES if name in figures or "all" in figures]

    assignments = []
    # This does not affect the studies that measure convergence rates, whose axes set the rounds.
    if rounds is not None:
        require(20 <= rounds < 2**32, "--rounds", rounds, "must be between 20 and 2^32 − 1")
        assignments = [f"rounds={rounds}", f"evaluation.every={max(1, rounds // 200)}"]
    changes = Changes(assignments, seeds=seeds)
    options = RunOptions(jobs=jobs, hidden=as_json)

    results = []
    for name in selected:
        if name in _THEORY_FIGURES:
            figure = _THEORY_FIGURES[name]()
            results.append(write_theory(figure, out / name, is_quiet=as_json))
            continue

        is_extended = (name == "fig6" and extras) or (name == "dm21" and full)
        studies = {}
        claims = []
        for file in study_files(name, is_extended=is_extended):
            study = _complete(file, changes, options, out)
            claims += study.pop("claims")
            studies[study["name"]] = study
        results.append({"figure": name, "claims": claims, "studies": studies})

    write_file(out / "reproduction.md", index_page(out))
    print(json.dumps(results, indent=2) if as_json else out / "reproduction.md")


def index_page(out: Path) -> str:
    """The page that links to the reports in `out`, including those from earlier calls."""
    names = list(_THEORY_FIGURES)
    for figure in _STUDIES_BY_FIGURE:
        files = study_files(figure, is_extended=False) + study_files(figure, is_extended=True)
        names += dict.fromkeys(file.stem for file in files)

    rows = []
    for name in names:
        page = out / name / f"{name}.md"
        if not page.exists():
            continue
        text = page.read_text("utf-8")
        title = text.partition("\n")[0].removeprefix("# ")
        summary = re.search(r"^(\d+ of \d+) claims hold", text, re.MULTILINE)
        paper = "LAD" if name.startswith("fig") else "Byz-DM21"
        rows.append([paper, f"[{title}]({name}/{name}.md)", summary[1] if summary else "–"])

    table = Table(["paper", "report", "claims that hold"], rows, text_columns=2)
    return _INDEX_TEMPLATE.read_text("utf-8").format(table=table.to_markdown())


def study_files(figure: str, is_extended: bool) -> list[Path]:
    """Return the study files of a figure. With `is_extended`, the first is its larger version."""
    first, *others = _STUDIES_BY_FIGURE[figure]
    if is_extended:
        first = f"{first}-extended"
    return [study_file(name) for name in (first, *others)]


def _complete(file: Path, changes: Changes, options: RunOptions, out: Path) -> dict[str, Any]:
    """Complete a study and write its report; return its results as JSON."""
    study = changes.read(file)
    directory = out / study.name
    report = Report(complete_study(study, directory, options), changes.command(file))
    report.write(directory)
    if not options.hidden:
        report.print(directory)
    return report.to_json(curves=False)
