"""Check one report: match its rows with its runs, and repeat a sample of the runs."""

import math
import os
import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal
from unittest.mock import patch

from benchmarks.harness import in_new_process
from comlad.errors import describe_exception
from support.tools.published_runs.comparison import Deviation, Row, deviations, is_within_noise
from support.tools.published_runs.reports import NotCheckableError, PublishedReport

Agreement = Literal["agrees", "inconclusive", "not checked", "differs"]

# These variables select the kernels of older x86-64 CPUs, which round differently. One control run
# is not enough: a quantizer absorbs most rounding errors completely, and amplifies the others.
_OLDER_CPUS = (
    {
        "NPY_DISABLE_CPU_FEATURES": "X86_V4",
        "ATEN_CPU_CAPABILITY": "avx2",
        "MKL_ENABLE_INSTRUCTIONS": "AVX2",
    },
    {
        "OPENBLAS_CORETYPE": "Nehalem",
        "NPY_DISABLE_CPU_FEATURES": "X86_V3 X86_V4",
        "ATEN_CPU_CAPABILITY": "default",
        "MKL_CBWR": "COMPATIBLE",
    },
)


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result for one run or for a whole report, with a line of text and further details."""

    agreement: Agreement
    text: str
    details: Sequence[str] = ()


def check_report(
    report: PublishedReport, count: int, seed: int, max_seconds: float = math.inf
) -> Iterator[CheckResult]:
    """Check that a report has a row for each run, and repeat some of the runs.

    Args:
        report: The report to check.
        count: The number of runs to draw.
        seed: Selects the sample, which does not depend on the other reports.
        max_seconds: Runs whose published, measured time is longer are not drawn.
    """
    try:
        runs = report.runs()
    except NotCheckableError as error:
        yield CheckResult("not checked", str(error))
        return
    except Exception as error:  # a script may raise anything
        yield CheckResult("differs", f"cannot list the runs: {describe_exception(error)}")
        return

    columns = list(runs[0])
    expected = {_name(run, columns): run for run in runs}
    published = {_name(row, columns): row for row in report.rows()}
    if obsolete := sorted(published.keys() - expected.keys()):
        yield CheckResult("differs", "these published runs no longer exist:", obsolete)
    if missing := sorted(expected.keys() - published.keys()):
        yield CheckResult("differs", "these runs are not published:", missing)

    names = [name for name in published if name in expected]
    affordable = [name for name in names if _measured_seconds(published[name]) <= max_seconds]
    if count and len(affordable) < len(names):
        excluded = len(names) - len(affordable)
        text = f"{excluded} of {len(names)} runs took more than {max_seconds:g} s"
        yield CheckResult("not checked", text)

    random.Random(f"{seed} {report.name}").shuffle(affordable)
    for name in affordable[:count]:
        yield _check_run(report, name, expected[name], published[name])


def _check_run(report: PublishedReport, name: str, run: Row, published: Row) -> CheckResult:
    try:
        row = _closest_rerun(report, run, published)
        found = deviations(published, row)
        if not found:
            return CheckResult("agrees", f"{name}{_describe_model(published, row)}")

        details = [str(deviation) for deviation in found]
        if row.get("failure") and not published.get("failure"):
            return CheckResult("differs", f"{name} now fails: {row['failure']}")
        noise: list[Deviation] = []
        for kernels in _OLDER_CPUS:
            noise += deviations(row, _control_run(report, run, row, kernels))
            if _explains(noise, found):
                break
    except NotCheckableError as error:
        return CheckResult("not checked", f"{name}: {error}")
    except Exception as error:  # a script may raise anything
        return CheckResult("differs", f"{name} now fails: {describe_exception(error)}")

    effect = f"changes {max(noise, key=lambda each: each.size)}" if noise else "changes nothing"
    details.append(f"different rounding {effect}")
    return CheckResult("inconclusive" if _explains(noise, found) else "differs", name, details)


def _explains(noise: Sequence[Deviation], found: Sequence[Deviation]) -> bool:
    return all(is_within_noise(deviation, noise) for deviation in found)


def _closest_rerun(report: PublishedReport, run: Row, target: Row) -> Row:
    """Repeat a run. Among several choices of a tuned setting, return the closest to `target`."""

    def distance(row: Row) -> float:
        return sum(deviation.size for deviation in deviations(target, row))

    rows = []
    for row in report.rerun(run):
        if distance(row) == 0:
            return row
        rows.append(row)
    return min(rows, key=distance)


def _control_run(report: PublishedReport, run: Row, target: Row, kernels: Mapping[str, str]) -> Row:
    """Repeat a run with different rounding. The libraries select their kernels when they load."""
    with patch.dict(os.environ, kernels):
        row: Row = in_new_process(_closest_rerun, report, run, target)
    return row


def _name(row: Row, columns: Sequence[str]) -> str:
    return "; ".join(f"{column} = {row.get(column)}" for column in columns)


def _measured_seconds(row: Row) -> float:
    """The time that a published run took, or 0 if it is unknown."""
    return float(row["seconds"]) if row.get("clock") == "measured" else 0.0


def _describe_model(published: Row, row: Row) -> str:
    if not published.get("model_sha256"):
        return ""
    is_identical = published["model_sha256"] == row["model_sha256"]
    return " (identical model)" if is_identical else " (different model digest)"
