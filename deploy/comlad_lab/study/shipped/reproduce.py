"""`comlad reproduce`: reproduce the figures of two papers and check their claims."""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from comlad.config import require, unknown
from comlad.files import write_file
from comlad_lab.study import Changes, Report, RunOptions, complete_study, study_file
from comlad_lab.study.shipped.lad_theory import fig2, fig3, write_theory
from comlad_lab.tables import Table

_THEORY = {"fig2": fig2, "fig3": fig3}
# The study files of each figure.
_STUDIES: Mapping[str, Sequence[str]] = {
    **{name: [name] for name in ("fig4", "fig5", "fig6")},
    "dm21": ["dm21", *(f"dm21-{x}" for x in ("batches", "rates", "linear", "variance", "redrawn"))],
}
FIGURES = (*_THEORY, *_STUDIES)
_INDEX = Path(__file__).with_name("reproduction.md.in")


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
    for name in figures:
        if name not in (*FIGURES, "all"):
            raise unknown("figure", name, [*FIGURES, "all"])
    changes = Changes(seeds=seeds)
    if rounds is not None:  # the studies that measure rates set their own rounds
        require(20 <= rounds < 2**32, "--rounds", rounds, "must be between 20 and 2^32 − 1")
        changes = Changes([f"rounds={rounds}", f"evaluation.every={max(1, rounds // 200)}"], seeds)
    options = RunOptions(jobs, hidden=as_json)
    results = []
    for name in (each for each in FIGURES if each in figures or "all" in figures):
        if name in _THEORY:
            results.append(write_theory(_THEORY[name](), out / name, is_quiet=as_json))
        else:
            files = study_files(name, is_extended={"fig6": extras, "dm21": full}.get(name, False))
            studies = dict(_complete(file, changes, options, out) for file in files)
            claims = [claim for study in studies.values() for claim in study.pop("claims")]
            results.append({"figure": name, "claims": claims, "studies": studies})
    write_file(out / "reproduction.md", index_page(out))
    print(json.dumps(results, indent=2) if as_json else out / "reproduction.md")


def index_page(out: Path) -> str:
    """The page that links to the reports in `out`, including those from earlier calls."""
    studies = (file.stem for x in _STUDIES for y in (False, True) for file in study_files(x, y))
    rows = []
    for name in dict.fromkeys([*_THEORY, *studies]):
        if (page := out / name / f"{name}.md").exists():
            text = page.read_text("utf-8")
            title = text.partition("\n")[0].removeprefix("# ")
            held = re.findall(r"(?m)^(\d+ of \d+) claims hold", text) or ["–"]
            paper = "LAD" if name.startswith("fig") else "Byz-DM21"
            rows.append([paper, f"[{title}]({name}/{name}.md)", held[0]])
    table = Table(["paper", "report", "claims that hold"], rows, 2).to_markdown()
    return _INDEX.read_text("utf-8").format(table=table)


def study_files(figure: str, is_extended: bool) -> list[Path]:
    first, *others = _STUDIES[figure]
    return [study_file(name) for name in (f"{first}-extended" if is_extended else first, *others)]


def _complete(file: Path, changes: Changes, options: RunOptions, out: Path) -> tuple[str, Any]:
    """Complete a study and write its report; return its name and its results as JSON."""
    study = changes.read(file)
    directory = out / study.name
    report = Report(complete_study(study, directory, options), changes.command(file))
    report.write(directory)
    if not options.hidden:
        report.print(directory)
    return study.name, report.to_json(curves=False)
