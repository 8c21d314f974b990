"""Studies: sweep an experiment over named axes and seeds, and report tables, figures and claims.

An *axis* maps *labels* to overrides of the experiment. A *variant* is one combination of labels,
with one label from each axis. A *run* trains one variant with one seed.

Read `_command.py` first: it reads a study (`_file.py`), computes its missing runs (`_runner.py`)
and writes the report (`_report.py`). The built-in studies are in `shipped/`.
"""

from typing import TYPE_CHECKING

from comlad_lab.study._cells import Cells
from comlad_lab.study._claims import Claim, Comparison
from comlad_lab.study._command import (
    Changes,
    complete_study,
    report_results,
    run_studies,
)
from comlad_lab.study._file import Study, find_study, read_study, study_file
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._marks import TUNNELED, explain_marks, explain_tunnel, marks_of, with_marks
from comlad_lab.study._options import Best, TableOptions
from comlad_lab.study._run_result import RunResult
from comlad_lab.study._runner import Runner, RunOptions
from comlad_lab.study._script_models import ScriptModels

# Importing a report imports matplotlib, which would delay the start of every worker process.
if TYPE_CHECKING:
    from comlad_lab.study._report import StudyReport
else:

    def __getattr__(name: str) -> object:
        if name != "StudyReport":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from comlad_lab.study._report import StudyReport

        return StudyReport


__all__ = [
    "TUNNELED",
    "Best",
    "Cells",
    "Changes",
    "Claim",
    "Comparison",
    "RunOptions",
    "RunResult",
    "Runner",
    "ScriptModels",
    "Study",
    "StudyReport",
    "StudyResults",
    "TableOptions",
    "complete_study",
    "explain_marks",
    "explain_tunnel",
    "find_study",
    "marks_of",
    "read_study",
    "report_results",
    "run_studies",
    "study_file",
    "with_marks",
]
