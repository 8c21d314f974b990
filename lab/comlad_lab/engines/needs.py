"""Estimate the memory and disk space of an in-process run, and warn if they do not fit.

The process does the work of the server and of all devices. Like their own estimates, this one
counts only the arrays that grow with the model.
"""

from pathlib import Path

from comlad.errors import Notice
from comlad.system.resources import disk_warnings, memory_warnings
from comlad_device.storage.needs import simulation_bytes
from comlad_server.setup import PreparedRun
from comlad_server.setup.needs import ServerNeeds, estimate_needs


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
    participants = prepared.experiment.devices.participants
    return server._replace(
        memory=server.memory + simulation_bytes(method, participants),
        checkpoint=server.checkpoint + states,
    )
