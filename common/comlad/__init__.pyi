# The public names, which `__init__.py` imports on first use.

from comlad import errors
from comlad.algorithms.aggregation import aggregate
from comlad.algorithms.attacks import attack
from comlad.version import __version__ as __version__
from comlad_cli.api import FinishedRun, FinishedStudy, run, study
from comlad_cli.results import load_results
from comlad_cli.study.claims import Claim, Comparison
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.run_result import RunResult
from comlad_device.script import join, save_initial

__all__ = [
    "Claim",
    "Comparison",
    "FinishedRun",
    "FinishedStudy",
    "RunResult",
    "StudyResults",
    "aggregate",
    "attack",
    "errors",
    "join",
    "load_results",
    "run",
    "save_initial",
    "study",
]
