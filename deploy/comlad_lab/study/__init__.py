"""Studies: an experiment varied along named axes, over seeds, to tables, figures and claims."""

from comlad_lab.study._claims import Claim, Comparison
from comlad_lab.study._command import (
    Changes,
    complete_study,
    finish_study,
    run_study,
    tabulate_runs,
)
from comlad_lab.study._file import Study, read_study
from comlad_lab.study._grid import Results
from comlad_lab.study._report import Report
from comlad_lab.study._run_result import RunResult
from comlad_lab.study._runner import Runner, RunOptions

__all__ = [
    "Changes",
    "Claim",
    "Comparison",
    "Report",
    "Results",
    "RunOptions",
    "RunResult",
    "Runner",
    "Study",
    "complete_study",
    "finish_study",
    "read_study",
    "run_study",
    "tabulate_runs",
]
