"""Advice for the user: warnings about settings and devices, and the grade of the trained model.

Advice reads a run, and never changes it. The model, the bytes and the exit status do not depend on
this package, and only the programs import it.

`before_run` returns the warnings about the settings that apply to every engine. The functions named
`*_warnings` return those that only some programs show before a run.
"""

from comlad_server.advice._before import before_run, experiment_warnings
from comlad_server.advice._before._resources import resource_warnings
from comlad_server.advice._before._simulation import simulation_warnings
from comlad_server.advice._before._weights import sample_weight_warnings

__all__ = [
    "before_run",
    "experiment_warnings",
    "resource_warnings",
    "sample_weight_warnings",
    "simulation_warnings",
]
