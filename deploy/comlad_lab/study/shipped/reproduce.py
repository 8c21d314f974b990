"""`comlad reproduce`: the figures of two papers, and whether the papers' claims hold."""

import json
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from comlad.config import require, unknown
from comlad_deploy.files import to_csv, write_text
from comlad_lab.study import Changes, Report, RunOptions, complete_study
from comlad_lab.study.shipped import study_file
from comlad_lab.study.shipped.fig2_fig3 import TheoryFigure, draw_theory, fig2, fig3, rows
from comlad_lab.tables import Table

_THEORY = {"fig2": fig2, "fig3": fig3}
# The study files of each figure.
_STUDIES: Mapping[str, Sequence[str]] = {
    "fig4": ["fig4"],
    "fig5": ["fig5"],
    "fig6": ["fig6"],
    "dm21": [
        *("dm21", "dm21-batches", "dm21-rates", "dm21-linear", "dm21-variance", "dm21-redrawn")
    ],
}
FIGURES = (*_THEORY, *_STUDIES)

_HEAD = """# Reproduction of two papers

The figures of LAD, [*Byzantine-Robust and Communication-Efficient Distributed Training: Compressive
and Cyclic Gradient Coding*](https://arxiv.org/abs/2603.28780), computed with this code, and whether
the paper's claims about them hold. Then the same for the claims of Byz-DM21 and Byz-VR-DM21,
[*Accelerating Byzantine-Robust Distributed Learning with Compressed Communication via Double
Momentum and Variance Reduction*](https://arxiv.org/abs/2603.15144), in a similar setting. This page
is written by `comlad reproduce`.

The seed decides the data, the Byzantine devices and all other random draws. Methods are compared
within each seed, and **a claim holds if the mean over the seeds meets its criterion**. Each mean is
given with its standard error and the number of seeds that meet the criterion alone. "Within error"
marks a mean less than two standard errors from the limit: other seeds could change the result.
Where a paper gives no criterion, ours is stated with the claim. Claims marked "ours" are in neither
paper. `A / B` is the ratio of the losses F(x_T), or of what is named: A is better if it is below 1.
The LAD paper states neither T nor the number of seeds, and the order of the curves changes with T;
the columns on the right therefore show whether the claim held after fewer rounds.
"""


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
    """Compute figures, write them and print which claims hold; runs stored in `out` are reused.

    Raises:
        ConfigError: An option is invalid, `out` cannot be written, or no experiment of a study can
            run.
    """
    for name in figures:
        if name not in (*FIGURES, "all"):
            raise unknown("figure", name, [*FIGURES, "all"])
    changes, options = _changes(rounds, seeds), RunOptions(jobs, hidden=as_json)
    results = {}
    for name in FIGURES:
        if name not in figures and "all" not in figures:
            continue
        if name in _THEORY:
            results[name], section = _theory(_THEORY[name](), out, as_json)
        else:
            files = study_files(name, is_extended={"fig6": extras, "dm21": full}.get(name, False))
            results[name], section = _studies(name, files, changes, options, out)
        write_text(out / f"{name}.json", json.dumps(results[name], indent=2) + "\n")
        write_text(out / f"{name}.md", section)
    pages = [out / f"{name}.md" for name in FIGURES]  # also those of earlier calls
    sections = [page.read_text("utf-8") for page in pages if page.exists()]
    write_text(out / "reproduction.md", "\n".join([_HEAD, *sections]))
    print(json.dumps([*results.values()], indent=2) if as_json else out / "reproduction.md")


def _changes(rounds: int | None, seeds: int | None) -> Changes:
    """The changes of all studies, except those that measure rates."""
    if rounds is None:
        return Changes(seeds=seeds)
    require(20 <= rounds < 2**32, "--rounds", rounds, f"must be from 20 to {2**32 - 1}")
    return Changes([f"rounds={rounds}", f"evaluation.every={max(1, rounds // 200)}"], seeds)


def study_files(figure: str, is_extended: bool) -> list[Path]:
    """The study files of a figure; the extended ones have more curves."""
    first, *others = _STUDIES[figure]
    return [study_file(name) for name in (f"{first}-extended" if is_extended else first, *others)]


def _theory(figure: TheoryFigure, out: Path, as_json: bool) -> tuple[dict[str, Any], str]:
    """Write a figure of a formula; returns the contents of its JSON file, and its section."""
    write_text(out / f"{figure.key}.csv", to_csv(rows(figure)))
    draw_theory(out / f"{figure.key}.png", figure)
    claims = [
        [fact.claim, "yes" if fact.holds else "**no**", fact.measured] for fact in figure.facts
    ]
    lines = [
        f"## Figure {figure.key[-1]}: {figure.title}\n",
        f"{figure.setting}.\n",
        f"![{figure.title}]({figure.key}.png)\n",
        f"{Table(['claim', 'holds', 'measured'], claims, text_columns=3).to_markdown()}\n",
        *(f"{remark}\n" for remark in figure.remarks),
    ]
    for fact in () if as_json else figure.facts:
        print(f"{'holds' if fact.holds else 'FAILS'}  {fact.claim}")
    result = {"figure": figure.key, "claims": [asdict(fact) for fact in figure.facts]}
    return result, "\n".join(lines)


def _studies(
    figure: str, files: Sequence[Path], changes: Changes, options: RunOptions, out: Path
) -> tuple[dict[str, Any], str]:
    """Complete the studies of a figure; returns as `_theory` does."""
    claims: list[dict[str, Any]] = []
    studies: dict[str, Any] = {}
    sections: list[str] = []
    for file in files:
        study = changes.read(file)
        directory = out / study.name
        results = complete_study(study, directory, options)
        assert results is not None  # there are no shards
        report = Report(results, changes.command(file))
        report.write(directory)
        if not options.hidden:
            report.print(directory)
        level = 2 if not sections else 3
        sections.append(report.page(level, f"{study.name}/"))
        studies[study.name] = report.to_json(curves=False)
        claims += studies[study.name].pop("claims")
        if study.name == figure:
            shutil.copy(directory / "results.csv", out / f"{figure}.csv")
            shutil.copy(directory / "curves.png", out / f"{figure}.png")
    return {"figure": figure, "claims": claims, "studies": studies}, "\n".join(sections)
