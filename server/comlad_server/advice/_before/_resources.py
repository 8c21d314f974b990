"""Warnings about a server that may run out of memory or disk space."""

from comlad.errors import Notice
from comlad.system.resources import disk_warnings, memory_warnings
from comlad_server._options import ServerOptions
from comlad_server.setup import PreparedRun
from comlad_server.setup.needs import estimate_needs


def resource_warnings(
    prepared: PreparedRun, options: ServerOptions, *, spools: bool
) -> list[Notice]:
    """Warn if the run may not fit. With `spools`, replies are not kept in memory."""
    needs = estimate_needs(prepared)
    memory = needs.memory if spools else needs.memory + needs.replies
    memory_fix = "use a machine with more memory, or raise the memory limit"
    if not spools and needs.replies > needs.memory:
        memory_fix = "compress the updates, or keep them on disk with --spool DIR"

    disk = needs.disk(saves_checkpoints=options.checkpoint_every != 0)
    disk_fix = "free some space, or choose a different --out"
    return [
        *memory_warnings("the server", memory, fix=memory_fix, directory=options.out, disk=disk),
        *disk_warnings("the server", disk, options.out, fix=disk_fix),
    ]
