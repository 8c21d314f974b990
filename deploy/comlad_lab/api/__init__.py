"""The Python API for experiments and studies. Import these names from `comlad`."""

from comlad_lab.api._calls import run, study
from comlad_lab.api._finished import FinishedRun, FinishedStudy

__all__ = ["FinishedRun", "FinishedStudy", "run", "study"]
