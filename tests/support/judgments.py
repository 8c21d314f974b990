"""Judge and grade a run from its facts alone, without an experiment."""

from typing import NamedTuple

from msgspec.structs import replace

from comlad.errors import Notice
from comlad_server.monitoring.advice.after.model_facts import ModelFacts
from comlad_server.monitoring.advice.after.verdict import advise_on_verdict
from comlad_server.records.verdict import Verdict
from comlad_server.training.progress.judgment import judge_run
from support.summaries import summary_with

__all__ = ["Judged", "judged"]

_EMPTY = summary_with()


class Judged(NamedTuple):
    verdict: Verdict
    warnings: list[Notice]


def judged(facts: ModelFacts) -> Judged:
    """The verdict and its warnings."""
    verdict = judge_run(facts)
    advice = advise_on_verdict(facts, verdict)
    summary = replace(_EMPTY, verdict=verdict).with_advice(advice)
    return Judged(summary.verdict, list(summary.notices))
