"""Build the tables of a study, their captions, and the rows of its CSV files."""

import math
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from dataclasses import fields
from pathlib import Path
from statistics import fmean
from typing import Any

from comlad.config import DEVICE_ID, is_reference, loaded_function
from comlad.problems import PROBLEMS
from comlad.runs import readable_bytes
from comlad_lab.figures import LAYERS, ROUND_PARTS
from comlad_lab.study._cells import TESTED_SEEDS, Cell, Cells
from comlad_lab.study._claims import Claim
from comlad_lab.study._file import BEST_DEFAULT, SEARCHED, Study, leaves
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._run_result import RunResult
from comlad_lab.study._tuning import Choices
from comlad_lab.tables import Table

_OVERHEAD = {"grpc_prefix": "gRPC\nprefix", "http2_frames": "HTTP/2\nframes ~", "rest": "\nother ~"}

_PARTS_CAPTION = (
    "Mean milliseconds per round on the slowest device, from the times of its packets. Download "
    "and upload: the link is busy. Latency: one round trip. Stalls: the link is idle during a "
    "transfer, as in TCP slow start, loss recovery or an outage. Server: aggregation. Other: the "
    "rest of the round, such as waiting for other devices."
)

_CONDITIONS = {
    "problem.kind": "Problem {}",
    "problem.model": "model {}",
    "problem.data": "data {}",
    "problem.split": "{} split",
    "devices.count": "{} devices",
    "devices.byzantine": "{} Byzantine",
    "attack.kind": "attack {}",
}

# Braces and backslashes are not escaped, because `to_latex` inserts commands first.
_LATEX = str.maketrans(
    {character: f"\\{character}" for character in "%&#_$"}
    | {"^": r"\^{}", "~": r"\textasciitilde{}", "±": r"$\pm$", "−": "$-$"}
    | {"†": r"$^\dagger$", "×": r"$\times$", "≥": r"$\geq$", "≤": r"$\leq$", "<": "$<$", ">": "$>$"}
    | {x: f"$\\{unicodedata.name(x).split()[-1].lower()}$" for x in "αβγδεζηθκμνξπρστφχψω"}
    | {"λ": r"$\lambda$"}  # Unicode spells it "lamda"
)


def study_table(cells: Cells, emphasize: Callable[[str], str] = str) -> Table:
    """Format the cells as a table; `emphasize` marks the best ones."""
    columns = [column if cells.across else value_name(column) for column in cells.columns]
    if cells.at == "seconds" and cells.target is not None and not cells.across:
        columns[0] = f"{cells.results.seconds_name} to {columns[0]}"
    formats = {column: cells.format(column) for column in cells.columns}

    def text(column: str, cell: Cell) -> str:
        number = "failed" if cell.failure else formats[column](cell.mean, cells.error(cell))
        marked = (emphasize(number) if cell.is_best else number) + " †" * cell.is_within_noise
        return f"{marked} ({cell.worst})" if cell.worst else marked

    lines = [[*labels, *map(text, row, row.values())] for labels, row in cells.table.items()]
    return Table([*cells.rows, *columns], lines, text_columns=max(len(cells.rows), 1))


def value_name(value: str) -> str:
    return (value.rpartition(":")[2] if is_reference(value) else value).replace("_", " ")


def measured(cells: Cells, with_error: bool = True) -> str:
    options = cells.options
    count = len(cells.results.study.seeds)
    text = _quantity(cells, cells.values) + _over([options.mean], [options.worst])
    error = f" ± {options.error}" * with_error
    return text + (f": mean{error} over {count} seeds." if count > 1 else ", for a single seed.")


def conditions(study: Study) -> str:
    """The problem, devices and attack of a study, except settings with more than two values."""
    found: dict[str, dict[str, None]] = {key: {} for key in _CONDITIONS}
    for variant in study.variants():
        keys = dict(leaves(variant.tables))
        problem: Any = PROBLEMS.builtin.get(keys.get("problem.kind", ""))
        keys = {f"problem.{x.name}": x.default for x in (fields(problem) if problem else ())} | keys
        if (data := str(keys.get("problem.data"))) == "devices" or DEVICE_ID in data:
            keys |= {"problem.data": "on the devices", "problem.split": None}
        if problem is None:  # a custom problem may split its data differently
            keys["problem.split"] = None
        if ids := [key for key in keys if key.startswith("devices.byzantine.")]:
            keys["devices.byzantine"] = len(ids)
        if not keys.setdefault("devices.byzantine", 0):
            keys["attack.kind"] = None
        for key in (key for key in _CONDITIONS if isinstance(keys.get(key), str | int | float)):
            found[key][Path(str(keys[key])).name.rpartition(":")[2]] = None
    shown = {key: " or ".join(values) for key, values in found.items() if 0 < len(values) < 3}
    return ", ".join(_CONDITIONS[key].format(values) for key, values in shown.items())


def caption(cells: Cells, mark: str = "Bold") -> str:
    text = measured(cells)
    is_comparison = len(cells.table) > 1
    if is_comparison:
        text += f" {mark}: best in its column."
    if is_comparison and len(cells.results.study.seeds) >= TESTED_SEEDS:
        text += " †: not significantly different from the best (paired t-test, p ≥ 0.05)."
    if cells.options.target == "common":
        text += " The target is the best value that every run reaches in some round."
    if "payload_bits_bound" in cells.values:
        text += " Payload bits: per parameter and update; the bound assumes optimal index coding."
    if "saving" in cells.values:
        text += " Saving: the size of a dense float32 vector divided by the payload size."
    if "seconds" in cells.values and cells.results.seconds_name != "seconds":
        text += " Seconds are simulated."
    sends_float64 = any(run.totals["payload_bits"] > 48 for run in cells.results.finished)
    if sends_float64 and (cells.at == "bytes" or "uplink_bytes" in cells.values):
        text += " Dense float64 vectors are twice as large as float32, the usual baseline."
    return text


def search_table(results: StudyResults) -> tuple[Table, str]:
    rows: dict[tuple[str, ...], dict[str, str]] = {}
    for trial in results.trials:
        for label in trial.chosen_as:
            found_nothing = label == SEARCHED and trial.is_default
            text = "nothing stronger found" if found_nothing else str(trial)
            rows.setdefault(tuple(trial.method.values()), {})[label] = text
    columns = [*results.trials[0].method, BEST_DEFAULT, SEARCHED]
    lines = [[*method, row[BEST_DEFAULT], row[SEARCHED]] for method, row in rows.items()]
    tried = f"The strongest of {len(results.trials):,} attacks tried on separate seeds"
    return Table(columns, lines, len(columns)), f"{tried}; see search.csv."


def search_rows(results: StudyResults) -> Iterator[dict[str, Any]]:
    """The rows of search.csv, one per attack that was tried."""
    for trial in results.trials:
        yield {
            **trial.method,
            "attack": str(trial),
            "seeds": len(trial.values),
            "value": sum(trial.values) / len(trial.values),
            "chosen_as": ", ".join(trial.chosen_as),
            "failure": trial.failure,
        }


def tuning_table(choices: Choices, emphasize: Callable[[str], str]) -> tuple[Table, str]:
    scores = [(x, math.nan) for choice in choices.methods.values() for x in choice.scores.values()]
    number = choices.cells.format(choices.cells.columns[0], scores)
    rows = []
    for method, choice in choices.methods.items():
        cells = {label: number(score) for label, score in choice.scores.items()}
        cells[choice.label] = emphasize(cells[choice.label])
        chosen = choice.label + " (end of the grid)" * choice.is_at_end
        rows.append([*method, chosen, *cells.values()])
    columns = [*choices.axes, "chosen", *choices.grid.study.axes[choices.axis]]
    table = Table(columns, rows, text_columns=len(choices.axes) + 1)
    value = _quantity(choices.cells, choices.cells.values[:1]) + _over(choices.mean, choices.worst)
    seeds = ", ".join(map(str, choices.grid.study.seeds))
    text = f"Tuning of {choices.axis}. {value}: mean over seeds {seeds}."
    is_largest = choices.cells.largest_is_best(choices.cells.columns[0])
    text += f" The {'largest' if is_largest else 'smallest'} value is chosen."
    if ends := sum(choice.is_at_end for choice in choices.methods.values()):
        text += f" {ends} of {len(choices.methods)} choices are at the end of the grid,"
        text += " so a wider grid may give better results."
    return table, text


def _over(mean: Sequence[str | None], worst: Sequence[str | None]) -> str:
    parts = (", mean over ", mean), (", for the worst ", worst)
    return "".join(text + " and ".join(filter(None, axes)) for text, axes in parts if any(axes))


def _quantity(cells: Cells, values: Sequence[str]) -> str:
    """Describe the values of a table and the point in a run at which they are measured."""
    options = cells.options
    *first, last = (_meaning(x) + (" in %" if cells.is_percent(x) else "") for x in values)
    value = f"{', '.join(first)} and {last}" if first else last
    if value[:1].isascii():  # ε and its capital are different symbols
        value = value[:1].upper() + value[1:]
    if cells.target is not None:
        units = {"bytes": "Uplink bytes", "traffic": "Bytes of all devices in both directions"}
        units["seconds"] = cells.results.seconds_name.capitalize()
        unit = units.get(cells.at, cells.at.capitalize())
        target = f"{cells.target:.6g}"
        if (label := options.relative_to) is not None:
            sign = "−" if cells.target < 0 else "+"
            target = f'the final value of "{label}" {sign} {abs(cells.target):.6g}'
        value = f"{unit} until the {value_name(cells.values[0])} reaches {target}"
    elif options.last:
        value += f", mean over the last {options.last:.0%} of the rounds"
    elif not all(map(is_reference, values)):
        amount = {
            "rounds": f"{cells.limit:.0f} rounds",
            "bytes": f"{readable_bytes(cells.limit)} of uplink traffic",
            "traffic": f"{readable_bytes(cells.limit)} of traffic in both directions",
            "seconds": f"{cells.limit:.3g} {cells.results.seconds_name}",
        }
        value += f" after {amount[cells.at]}"
    return value


def _meaning(value: str) -> str:
    """The first line of a function's docstring, or the name of a metric."""
    text = (loaded_function(value).__doc__ or "") if is_reference(value) else ""
    line = text.strip().partition("\n")[0].rstrip(".") or value_name(value)
    return line[0].lower() + line[1:] if line.startswith(("The ", "A ", "An ")) else line


def to_latex(cells: Cells) -> str:
    """The table in LaTeX; requires the booktabs package."""
    table = study_table(cells, lambda text: f"\\textbf{{{text}}}")
    align = "l" * table.text_columns + "r" * (len(table.columns) - table.text_columns)
    head, *body = (
        " & ".join(cell.translate(_LATEX) for cell in row) + r" \\"
        for row in (table.columns, *table.rows)
    )
    rows = [r"\toprule", head, r"\midrule", *body, r"\bottomrule"]
    return "\n".join([rf"\begin{{tabular}}{{{align}}}", *rows, r"\end{tabular}", ""])


def traffic_table(results: StudyResults) -> tuple[Table, str]:
    rows = []
    layers = [x for x in LAYERS if any(x in run.bytes["up"] for run in results.finished)]
    overhead = _OVERHEAD if any(run.overhead for run in results.finished) else {}
    for labels, runs in results.runs.items():
        own = [run for run in runs if run.failure is None]
        for way in ("up", "down") if own else ():
            cells = [_mean_bytes(own, way, key) for key in (*layers, *overhead)]
            rows.append([*(labels if way == "up" else [""] * len(labels)), way, *cells])
    axes = list(results.study.axes)
    table = Table([*axes, "", *layers, *overhead.values()], rows, text_columns=len(axes) + 1)
    return table, "Bytes per round and device."


def _mean_bytes(runs: Sequence[RunResult], way: str, key: str) -> str:
    count = fmean(x.per_round({**x.bytes[way], **x.overhead.get(way, {})}.get(key)) for x in runs)
    if math.isnan(count):
        return "–"
    return f"{count:,.0f}" if count >= 99.95 else f"{count:.1f}"


def parts_table(results: StudyResults) -> tuple[Table, str]:
    rows = []
    for labels, runs in results.runs.items():
        if parts := mean_parts(runs):
            total = fmean(run.seconds[-1] / run.rounds[-1] for run in runs)
            rows.append([*labels, *(f"{1000 * x:,.0f}" for x in (total, *parts))])
    late = [", ".join(x) for x, runs in results.runs.items() if any(r.is_distorted for r in runs)]
    note = f" The emulator fell behind, so these times may be too long: {'; '.join(late)}."
    axes = list(results.study.axes)
    table = Table([*axes, "round", *ROUND_PARTS], rows, text_columns=len(axes))
    return table, _PARTS_CAPTION + note * bool(late)


def mean_parts(runs: Sequence[RunResult]) -> list[float]:
    """The mean seconds of each part of a round; empty unless all runs measured them."""
    if not all(run.round_seconds and run.failure is None for run in runs):
        return []
    return [fmean(run.round_seconds[part] for run in runs) for part in ROUND_PARTS]


def claims_table(claims: Sequence[Claim]) -> Table:
    earlier = list(claims[0].earlier)
    rows = []
    for claim in claims:
        holds = ("yes" if claim.holds else "**no**") + ("" if claim.is_clear else ", within error")
        held = ("yes" if claim.earlier[rounds] else "no" for rounds in earlier)
        rows.append([claim.text, holds, claim.measured, *held])
    columns = ["claim", "holds", "measured", *(f"after {rounds}" for rounds in earlier)]
    return Table(columns, rows, text_columns=len(columns))


def cell_rows(cells: Cells) -> Iterator[dict[str, Any]]:
    """The rows of table.csv, one per cell."""
    for labels, row in cells.table.items():
        for column, cell in row.items():
            yield {
                **dict(zip(cells.rows, labels, strict=True)),
                **({} if cells.across is None else {cells.across: column}),
                "value": value_name(cells.value_of(column)),
                "mean": cell.mean,
                "standard_error": cell.error,
                "standard_deviation": cell.deviation,
                "seeds": len(cell.values),
                "is_best": cell.is_best,
                "is_within_noise": cell.is_within_noise,
                "worst": cell.worst,
            }


def results_rows(results: StudyResults) -> Iterator[dict[str, Any]]:
    """The rows of results.csv, one per run."""
    for labels, seed, run in results.all_runs():
        yield {
            **labels,
            "seed": seed,
            **{name: run.final.get(name, math.nan) for name in results.metrics},
            "rounds": run.rounds[-1] if run.rounds else 0,
            **run.totals,
            "failure": run.failure or "",  # the columns from "seed" to here are numbers
            "clock": "simulated" if run.is_simulated else "measured",
            "model_sha256": run.model_sha256,
        }
