"""Judge and grade a run from its facts alone, without an experiment."""

from typing import NamedTuple

from msgspec.structs import replace

from comlad.errors import Notice
from comlad_server.monitoring.advice.after.grade_inputs import GradeInputs
from comlad_server.monitoring.advice.after.verdict import advise_on_verdict
from comlad_server.records.verdict import Verdict
from comlad_server.training.progress.judgment import judge_run
from support.summaries import summary_with

__all__ = ["Judged", "judged"]

_EMPTY = summary_with()


class Judged(NamedTuple):
    verdict: Verdict
    warnings: list[Notice]


def judged(inputs: GradeInputs) -> Judged:
    """The verdict and its warnings."""
    verdict = judge_run(inputs)
    advice = advise_on_verdict(inputs, verdict)
    summary = replace(_EMPTY, verdict=verdict).with_advice(advice)
    return Judged(summary.verdict, list(summary.notices))
