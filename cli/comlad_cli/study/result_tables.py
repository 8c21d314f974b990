"""Build the tables of a study, their captions, and the rows of its CSV files."""

import math
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from comlad.errors import join_with_and
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import write_experiment
from comlad.plugins.files import is_reference, loaded_function
from comlad.wire.byte_units import readable_bytes
from comlad_cli.output.figures import ROUND_PARTS
from comlad_cli.output.labels import latex_text
from comlad_cli.output.tables import Table
from comlad_cli.output.traffic import explain_figure_marks, figure_marks, format_range
from comlad_cli.study.cells import ROUND_BYTES, TESTED_SEEDS, Cell, Cells
from comlad_cli.study.claims import Claim
from comlad_cli.study.file import Study, leaves
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.marks import (
    MISSING_REPLIES,
    TUNNELED,
    describe_failures,
    explain_marks,
    explain_tunnel,
    marks_of,
    with_marks,
)
from comlad_cli.study.run_result import SAVINGS, RunResult
from comlad_cli.study.tuning import Choices
from comlad_server.ledger.accounts import LAYERS
from comlad_server.ledger.figures import Figure, Figures

_SETUP_MEANING = "one-time TCP traffic per device, such as the dataset and the first model"

_SETUP_IN_TRAFFIC = "It includes the first model, and the rest of the setup if TCP was measured."

# A caption defines each of these byte counts and savings if its table shows it.
_DEFINITIONS = {
    ("payload_bits_bound",): (
        "Payload bits: per parameter and update; the bound assumes optimal index coding."
    ),
    ("uplink_bytes",): "Uplink bytes: the median device's messages, scaled to all devices.",
    ("saving",): "Saving: the size of a dense float32 vector divided by the payload size.",
    ROUND_BYTES: "Bytes up and down: payload per round and device.",
    ("tcp_bytes",): "TCP bytes: per round and device, in both directions together.",
    ("two_way_saving",): "Two-way saving: compared with uncompressed float32 in both directions.",
    ("setup_bytes",): f"Setup bytes: {_SETUP_MEANING}.",
    SAVINGS: "Savings exclude the setup, such as the dataset and the first model.",
}

_PARTS_CAPTION = (
    "Mean milliseconds per round on the slowest device, from the times of its packets. Download "
    "and upload: the link is busy. Latency: one round trip. Stalls: the link is idle during a "
    "transfer, as in TCP slow start, loss recovery or an outage. Server: aggregation. Other: the "
    "rest of the round, such as waiting for other devices. Busy: the share of its time that the "
    "median device reports to spend computing. With overlap, this includes the computation during "
    "transfers, which the other columns do not show."
)

# Maps each setting that a figure's heading mentions to the phrase that mentions it.
_CONDITION_TEMPLATES = {
    "problem.kind": "Problem {}",
    "problem.model": "model {}",
    "problem.data": "data {}",
    "problem.split": "{} split",
    "devices.count": "{} devices",
    "devices.byzantine": "{} Byzantine",
    "attack.kind": "attack {}",
}

FLAWED_CLAIM = "uses failed or marked runs"


def study_table(
    cells: Cells,
    emphasize: Callable[[str], str] = str,
    escape: Callable[[str], str] = str,
    *,
    for_terminal: bool = False,
) -> Table:
    """Format the cells as a table. `escape` converts each text, and `emphasize` marks the best.

    In a terminal, the word "tied" precedes a number and the marks stand above it, which keeps
    the columns aligned and narrow.
    """
    if cells.across:
        headings = list(cells.columns)
    else:
        headings = [value_name(column) for column in cells.columns]
        if cells.at == "seconds" and cells.target is not None:
            headings[0] = f"{cells.results.seconds_name} to {headings[0]}"
    formats = {column: cells.format(column) for column in cells.columns}

    def cell_text(column: str, cell: Cell) -> str:
        text = escape(cell.shortfall or formats[column](cell.mean, cells.error(cell)))
        if cell.is_best:
            text = emphasize(text)
        if cell.is_within_noise:
            text = f"tied {text}" if for_terminal else f"{text} (tied)"
        if cell.worst:
            text += f" ({escape(cell.worst)})"
        return "\n".join([*cell.marks, text]) if for_terminal else with_marks(text, cell.marks)

    rows = []
    for labels, row in cells.table.items():
        texts = [cell_text(column, cell) for column, cell in row.items()]
        rows.append([*map(escape, labels), *texts])
    columns = [escape(heading) for heading in (*cells.rows, *headings)]
    return Table(columns, rows, text_columns=max(len(cells.rows), 1))


def value_name(value: str) -> str:
    """The name of a metric or of a "FILE.py:FUNCTION", with spaces instead of underscores."""
    if is_reference(value):
        _, _, value = value.rpartition(":")
    return value.replace("two_way", "two-way").replace("tcp_", "TCP ").replace("_", " ")


def measured(cells: Cells, with_error: bool = True) -> str:
    """Return a sentence that describes the numbers in a table.

    An example is "Accuracy after 300 rounds: mean ± standard error over 3 seeds." If `with_error`
    is false, the sentence mentions only the mean.
    """
    options = cells.options
    mean_axes = [options.mean] if options.mean else []
    worst_axes = [options.worst] if options.worst else []
    text = _describe_quantity(cells, cells.values) + _describe_reductions(mean_axes, worst_axes)

    seeds = len(cells.results.study.seeds)
    if seeds == 1:
        return f"{text}: a single seed."
    statistic = f"mean ± {options.error}" if with_error else "mean"
    return f"{text}: {statistic} over {seeds} seeds."


def conditions(study: Study) -> str:
    """Describe the problem, devices and attack of a study, for the heading of a figure.

    A setting is left out if it takes more than two different values in the study.
    """
    distinct: dict[str, dict[str, None]] = {}  # the values of each setting, in their order
    for _, experiment in study.valid_variants():
        for key, setting in _shown_settings(experiment).items():
            # Shorten a path to its file name, and "FILE.py:NAME" to NAME.
            _, _, name = Path(str(setting)).name.rpartition(":")
            distinct.setdefault(key, {})[name] = None

    return ", ".join(
        template.format(" or ".join(distinct[key]))
        for key, template in _CONDITION_TEMPLATES.items()
        if 1 <= len(distinct.get(key, ())) <= 2
    )


def _shown_settings(experiment: Experiment) -> dict[str, Any]:
    """The settings of an experiment that a heading shows, by dotted key."""
    settings = dict(leaves(write_experiment(experiment)))
    settings["devices.byzantine"] = experiment.devices.byzantine_count  # it may be a list of IDs
    if not experiment.devices.byzantine_count:
        settings.pop("attack.kind", None)
    return {key: settings[key] for key in _CONDITION_TEMPLATES if key in settings}


def caption(cells: Cells, *, has_bold: bool = True) -> str:
    """Return the caption of a table, whose best cells are bold unless a word marks them."""
    text = measured(cells)
    is_comparison = len(cells.table) > 1
    if is_comparison and has_bold:
        text += " Bold: best in its column."
    if is_comparison and len(cells.results.study.seeds) >= TESTED_SEEDS:
        text += " Tied: not significantly different from the best (paired t-test, p ≥ 0.05)."
    if is_comparison and any(map(cells.is_measured_time, cells.columns)):
        text += " A measured time is marked only if it wins significantly over several seeds."
    text = " ".join([text, *cell_notes(cells)])

    if cells.options.target == "common":
        text += " The target is the worst value in the last tenth of any trained run."
    for values, definition in _DEFINITIONS.items():
        if set(values).intersection(cells.values):
            text += f" {definition}"
    if cells.at == "traffic" and cells.results.finished:
        layer = cells.results.finished[0].layer
        text += f" The traffic is that of the {layer} layer. {_SETUP_IN_TRAFFIC}"
    text += _payload_caveats(cells)
    if "seconds" in cells.values and cells.results.seconds_name != "seconds":
        text += " Seconds are simulated."

    # 48 bits per parameter is halfway between float32 and float64.
    sends_float64 = any(run.totals["payload_bits"] > 48 for run in cells.results.finished)
    shows_bytes = cells.at == "bytes" or "uplink_bytes" in cells.values
    if sends_float64 and shows_bytes:
        text += " Dense float64 vectors are twice as large as float32, the usual baseline."
    return text


def cell_notes(cells: Cells) -> list[str]:
    """The sentences that explain the marks and the dashes in a table or in its figure."""
    notes = _mark_notes(cells.marks, cells.results)
    all_cells = [cell for row in cells.table.values() for cell in row.values()]
    if any(math.isnan(cell.mean) and not cell.shortfall for cell in all_cells):
        notes.append("–: no value." if cells.target is None else "–: not reached.")
    return notes


def _mark_notes(marks: Sequence[str], results: StudyResults) -> list[str]:
    notes = explain_marks(marks)
    if TUNNELED in marks:
        notes.append(explain_tunnel(results.tunneled_hosts))
    return notes


def _payload_caveats(cells: Cells) -> str:
    """Say if any payload per round is an estimate, or includes the first model."""
    if not {*SAVINGS, *ROUND_BYTES} & set(cells.values):
        return ""

    runs = cells.results.finished
    payloads = [layers["payload"] for run in runs for layers in run.round_bytes.values()]
    text = ""
    if any(figure.is_estimate for figure in payloads):
        text += " Where devices share a download, each is estimated to get an equal part."
    if any(figure.includes_setup for figure in payloads):
        text += " Some runs are too short to separate the first model from the bytes per round."
    return text


def tuning_table(choices: Choices, emphasize: Callable[[str], str]) -> tuple[Table, str]:
    """The table of each method's score for each tuned label, and its caption."""
    cells = choices.cells
    scores_without_errors = [
        (score, math.nan) for choice in choices.methods.values() for score in choice.scores.values()
    ]
    number_format = cells.format(cells.columns[0], scores_without_errors)

    rows = []
    for method, choice in choices.methods.items():
        texts = {}
        for label, score in choice.scores.items():
            runs = choices.runs_of(method, label)
            text = describe_failures(runs) or number_format(score)
            texts[label] = with_marks(text, marks_of(runs, cells.at, cells.limit))
        texts[choice.label] = emphasize(texts[choice.label])
        chosen = f"{choice.label} (end of the grid)" if choice.is_at_end else choice.label
        rows.append([*method, chosen, *texts.values()])

    columns = [*choices.axes, "chosen", *choices.grid.study.axes[choices.axis]]
    return Table(columns, rows, text_columns=len(choices.axes) + 1), _tuning_caption(choices)


def _tuning_caption(choices: Choices) -> str:
    cells = choices.cells
    objective = _describe_quantity(cells, cells.values[:1]) + _describe_reductions(
        choices.mean, choices.worst
    )
    seeds = ", ".join(map(str, choices.grid.study.seeds))
    best = "largest" if cells.largest_is_best(cells.columns[0]) else "smallest"
    text = (
        f"Tuning of {choices.axis}. {objective}: mean over seeds {seeds}. "
        f"The {best} value is chosen."
    )
    marks = marks_of(choices.grid.finished, cells.at, cells.limit)
    return " ".join([text, *explain_marks(marks)])


def _describe_reductions(mean_axes: Sequence[str], worst_axes: Sequence[str]) -> str:
    """A phrase such as ", mean over data, for the worst attack"; empty without such axes."""
    text = ""
    if mean_axes:
        text += f", mean over {' and '.join(mean_axes)}"
    if worst_axes:
        text += f", for the worst {' and '.join(worst_axes)}"
    return text


def _describe_quantity(cells: Cells, values: Sequence[str]) -> str:
    """Describe the values of a table and the point in a run at which they are measured."""
    if cells.target is not None:
        return _cost_of_target(cells, cells.target)

    names = []
    for value in values:
        unit = " in %" if cells.is_percent(value) else ""
        names.append(_describe_value(value) + unit)
    text = join_with_and(names)
    # Capitalize only ASCII letters: the capital of a Greek letter such as ε is a different symbol.
    if text[:1].isascii():
        text = text[:1].upper() + text[1:]

    if cells.options.last:
        return f"{text}, mean over the last {cells.options.last:.0%} of each run's rounds"
    if all(is_reference(value) for value in values):  # a function is not tied to one point in a run
        return text
    if cells.options.at is None:
        return f"{text} {_describe_ends(cells.results.finished)}"

    amounts = {
        "rounds": f"{cells.limit:.0f} rounds",
        "bytes": f"{readable_bytes(cells.limit)} of uplink traffic",
        "traffic": f"{readable_bytes(cells.limit)} of traffic in both directions",
        "seconds": f"{cells.limit:.3g} {cells.results.seconds_name}",
    }
    text += f" after {amounts[cells.at]}"
    if any(run.stopped_early for run in cells.results.finished):
        text += ", or at an early stop"
    return text


def _describe_ends(runs: Sequence[RunResult]) -> str:
    """A phrase such as "after 300 rounds", or the range of the rounds if the runs differ."""
    ends = [run.end("rounds") for run in runs] or [0]
    if min(ends) == max(ends):
        return f"after {ends[0]} rounds"
    return f"at the end of each run, after {min(ends)} to {max(ends)} rounds"


def _cost_of_target(cells: Cells, target: float) -> str:
    """A phrase such as "Rounds until the accuracy reaches and keeps 0.9"."""
    units = {
        "rounds": "Rounds",
        "bytes": "Uplink bytes",
        "traffic": "Bytes of all devices in both directions",
        "seconds": cells.results.seconds_name.capitalize(),
    }
    baseline = cells.options.relative_to
    goal = f"{target:.6g}" if baseline is None else f'the final value of "{baseline}" {target:+.6g}'
    return f"{units[cells.at]} until the {value_name(cells.values[0])} reaches and keeps {goal}"


def _describe_value(value: str) -> str:
    """The first line of a function's docstring, or the name of a metric."""
    line = ""
    if is_reference(value):
        docstring = loaded_function(value).__doc__ or ""
        line, _, _ = docstring.strip().partition("\n")

    meaning = line.rstrip(".") or value_name(value)
    if meaning.startswith(("The ", "A ", "An ")):  # it may stand in the middle of a sentence
        return meaning[0].lower() + meaning[1:]
    return meaning


def to_latex(cells: Cells) -> str:
    """The table in LaTeX, with the meaning of any marks; requires the booktabs package."""

    def latex_row(texts: Sequence[str]) -> str:
        line = " & ".join(texts) + r" \\"
        # The command that ends the previous line would take a leading [ or * as its argument.
        return "{}" + line if line.lstrip().startswith(("[", "*")) else line

    table = study_table(cells, emphasize=lambda text: r"\textbf{" + text + "}", escape=latex_text)
    column_count = len(table.columns)
    alignment = "l" * table.text_columns + "r" * (column_count - table.text_columns)
    notes = [
        rf"\multicolumn{{{column_count}}}{{l}}{{\footnotesize {latex_text(note)}}} \\"
        for note in _mark_notes(cells.marks, cells.results)
    ]
    lines = [
        r"\begin{tabular}{" + alignment + "}",
        r"\toprule",
        latex_row(table.columns),
        r"\midrule",
        *(latex_row(row) for row in table.rows),
        r"\bottomrule",
        *notes,
        r"\end{tabular}",
    ]
    return "\n".join(lines) + "\n"


def traffic_table(results: StudyResults) -> tuple[Table, str]:
    """The table of each variant's bytes by direction and protocol layer, and its caption."""
    counted = {layer for run in results.finished for layer in run.bytes["up"]}
    layers = [layer for layer in LAYERS if layer in counted]
    has_tcp = "tcp" in counted
    headings = [*layers, "range", "setup"] if has_tcp else layers

    rows = []
    for labels, runs in results.runs.items():
        finished = [run for run in runs if run.failure is None]
        failures = describe_failures(runs)
        no_labels = [""] * len(labels)
        if not finished:
            rows.append([*labels, failures, *["–"] * len(headings)])
            continue
        rows.append([*labels, "up", *_traffic_cells(finished, "up", layers)])
        rows.append([*no_labels, "down", *_traffic_cells(finished, "down", layers)])

        remarks = [failures] if failures else []
        if any(run.absences for run in finished):
            remarks.append(MISSING_REPLIES)
        if any(run.tunneled_hosts for run in finished):
            remarks.append(TUNNELED)
        if remarks:
            rows.append([*no_labels, ", ".join(remarks), *[""] * len(headings)])

    axes = list(results.study.axes)
    text = (
        "Bytes per round and device: the median of the devices, without configured attackers and "
        "failed runs."
    )
    if has_tcp:
        text += f" Range: their lowest and highest tcp bytes. Setup: {_SETUP_MEANING}."
    if results.uploaded_bytes:  # charging this to the first method would be unfair
        size = readable_bytes(results.uploaded_bytes)
        text += f" Before the runs, the hosts also received {size} of software and files in total."
    for note in explain_figure_marks(cell for row in rows for cell in row[len(axes) :]):
        text += f" {note}."
    if results.tunneled_hosts:
        text += f" {explain_tunnel(results.tunneled_hosts)}"
    if any(run.absences for run in results.finished):
        text = " ".join([text, *explain_marks([MISSING_REPLIES])])
    return Table([*axes, "", *headings], rows, text_columns=len(axes) + 1), text


def _traffic_cells(runs: Sequence[RunResult], direction: str, layers: Sequence[str]) -> list[str]:
    """The numbers in one row of `traffic_table`. A median is averaged over the seeds."""

    def figures_in(tables: Sequence[Figures], layer: str) -> list[Figure]:
        is_complete = all(layer in table.get(direction, ()) for table in tables)
        return [table[direction][layer] for table in tables] if is_complete else []

    def cell(tables: Sequence[Figures], layer: str, formatted: Callable[[float], str]) -> str:
        figures = figures_in(tables, layer)
        if not figures:
            return "–"
        return figure_marks(*figures) + formatted(fmean(figure.median for figure in figures))

    per_round = [run.round_bytes for run in runs]
    cells = [cell(per_round, layer, _format_round_bytes) for layer in layers]
    if "tcp" in layers:
        cells.append(format_range(*figures_in(per_round, "tcp")))
        cells.append(cell([run.setup_bytes for run in runs], "tcp", readable_bytes))
    return cells


def _format_round_bytes(count: float) -> str:
    is_large = count >= 99.95  # with one decimal, it would be shown as 100.0 or more
    return f"{count:,.0f}" if is_large else f"{count:.1f}"


def parts_table(results: StudyResults) -> tuple[Table, str]:
    """The table of the milliseconds that each part of a round takes, and its caption."""
    rows = []
    for labels, runs in results.runs.items():
        parts = mean_parts(runs)
        if parts:
            total = fmean(run.seconds[-1] / run.rounds[-1] for run in runs)
            milliseconds = [f"{1000 * seconds:,.0f}" for seconds in (total, *parts)]
            rows.append([*labels, *milliseconds, _utilization_cell(runs)])
        elif failures := describe_failures(runs):
            rows.append([*labels, failures, *["–"] * (len(ROUND_PARTS) + 1)])

    axes = list(results.study.axes)
    headings = [*axes, "round", *ROUND_PARTS, "busy"]
    return Table(headings, rows, text_columns=len(axes)), _PARTS_CAPTION


def _utilization_cell(runs: Sequence[RunResult]) -> str:
    shares = [run.utilization for run in runs if run.utilization is not None]
    return f"{fmean(shares):.0%}" if shares else "–"


def mean_parts(runs: Sequence[RunResult]) -> list[float]:
    """The mean seconds of each part of a round; empty unless all runs measured them."""
    if not all(run.round_seconds and run.failure is None for run in runs):
        return []
    return [fmean(run.round_seconds[part] for run in runs) for part in ROUND_PARTS]


def claims_table(claims: Sequence[Claim]) -> Table:
    """One row per claim, with a column for each earlier round at which it was checked."""
    earlier_rounds = list(claims[0].earlier)
    rows = []
    for claim in claims:
        verdict = "yes" if claim.holds else "**no**"
        if not claim.is_clear:
            verdict += ", within error"
        if claim.uses_flawed_runs:
            verdict += f" ({FLAWED_CLAIM})"
        earlier = ["yes" if claim.earlier[rounds] else "no" for rounds in earlier_rounds]
        rows.append([claim.text, verdict, claim.measured, *earlier])

    columns = ["claim", "holds", "measured"] + [f"after {rounds}" for rounds in earlier_rounds]
    return Table(columns, rows, text_columns=len(columns))


def cell_rows(cells: Cells) -> Iterator[dict[str, Any]]:
    """The rows of table.csv, one per cell."""
    for labels, row in cells.table.items():
        for column, cell in row.items():
            notes = _mark_notes(cell.marks, cells.results)
            yield {
                **cells.labels_of(labels, column),
                "value": value_name(cells.value_of(column)),
                "mean": cell.mean,
                "standard_error": cell.error,
                "standard_deviation": cell.deviation,
                "seeds": len(cell.values),
                "is_best": cell.is_best,
                "is_within_noise": cell.is_within_noise,
                "worst": cell.worst,
                "failed_runs": cell.failed_runs,
                "remark": " ".join([cell.shortfall, *notes]).strip(),
            }


def results_rows(results: StudyResults) -> Iterator[dict[str, Any]]:
    """The rows of results.csv, one per run."""
    has_absences = any(run.absences for _, _, run in results.all_runs())
    for labels, seed, run in results.all_runs():
        row = {
            **labels,
            "seed": seed,
            **{name: run.final.get(name, math.nan) for name in results.metrics},
            "rounds": run.rounds[-1] if run.rounds else 0,
            **run.totals,
            # The columns before "failure", starting at "seed", hold numbers. The rest hold text.
            "failure": run.failure or "",
            "verdict": run.verdict,
            "clock": "simulated" if run.is_simulated else "measured",
            "model_sha256": run.model_sha256,
        }
        if results.tunneled_hosts:
            row["tunneled_hosts"] = " ".join(run.tunneled_hosts)
        if has_absences:
            row["absences"] = run.absences
        yield row
