"""Advice for the user: warnings about settings and devices, and the grade of the trained model.

Advice reads a run, and never changes it. The model, the bytes and the exit status do not depend on
this package, and only the programs import it.

`before_run` returns the warnings about the settings that apply to every engine. The functions named
`*_warnings` return those that only some programs show.

`RunAdvisor` observes the events of a run, and warns about its devices while it trains.

`after_run` grades the model, suggests fixes, and returns the warnings of the summary.
`with_device_advice` adds its checks of the devices to the status of a run at any time.
"""

from comlad_server.advice._after import after_run, skipped_round_warnings
from comlad_server.advice._before import before_run, experiment_warnings
from comlad_server.advice._before._resources import resource_warnings
from comlad_server.advice._before._simulation import simulation_warnings
from comlad_server.advice._before._weights import sample_weight_warnings
from comlad_server.advice._devices import with_device_advice
from comlad_server.advice._during import RunAdvisor

__all__ = [
    "RunAdvisor",
    "after_run",
    "before_run",
    "experiment_warnings",
    "resource_warnings",
    "sample_weight_warnings",
    "simulation_warnings",
    "skipped_round_warnings",
    "with_device_advice",
]
