"""Estimate the memory and disk space of an in-process run, and warn if they do not fit.

The process does the work of the server and of all devices. Like their own estimates, this one
counts only the arrays that grow with the model.
"""

from pathlib import Path

from comlad.errors import Notice
from comlad.system.resources import disk_warnings, memory_warnings
from comlad_server.setup import PreparedRun
from comlad_server.setup.needs import ServerNeeds, estimate_needs

# The versions of a device's state in memory: those before and after a round.
_STATE_VERSIONS = 2
# A device's update, and the vector that it compresses.
_WORKING_VECTORS = 2


def resource_warnings(prepared: PreparedRun, out: Path, *, saves_checkpoints: bool) -> list[Notice]:
    """Warn if the run may not fit into this process, or its results into the directory `out`."""
    needs = _with_devices(estimate_needs(prepared), prepared)
    memory = needs.memory + needs.replies
    disk = needs.disk(saves_checkpoints=saves_checkpoints)
    memory_fix = "use fewer devices, or more memory"
    return [
        *memory_warnings("this run", memory, fix=memory_fix, directory=out, disk=disk),
        *disk_warnings("this run", disk, out, fix="free some space, or choose a different --out"),
    ]


def _with_devices(server: ServerNeeds, prepared: PreparedRun) -> ServerNeeds:
    """Add the devices' vectors. Their states are also part of each checkpoint."""
    method = prepared.method
    model = method.width * method.dtype.itemsize
    states = method.device_count * method.state.vector_count * model
    working = prepared.experiment.devices.participants * _WORKING_VECTORS * model
    return server._replace(
        memory=server.memory + _STATE_VERSIONS * states + working,
        checkpoint=server.checkpoint + states,
    )
