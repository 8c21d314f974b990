"""Find out whether this process trains alone, or is one rank of a `torch.distributed` job.

Only PyTorch's own process group and variables count. The variables of Slurm and MPI do not, because
their tasks are often separate devices. PyTorch is imported only if the script has imported it.
"""

import multiprocessing
import os
import sys
from collections.abc import Mapping
from typing import Any

from comlad.errors import ConfigError
from comlad_device.script._communicator import Communicator

_LAUNCHER_VARIABLES = ("RANK", "MASTER_ADDR", "MASTER_PORT")
_LAUNCH_HINT = (
    "start the script with torchrun, or call torch.distributed.init_process_group before "
    "comlad.join on every rank"
)


def find_communicator(options: Mapping[str, Any]) -> Communicator:
    """Return this process's communicator. With several ranks, this waits for all of them.

    Args:
        options: The connection options of `comlad.join`.

    Raises:
        ConfigError: `multiprocessing` is importing the script again, in order to start a worker.
    """
    # That import would join as the same device, and then wait forever for its turn.
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        problem = "a worker process, such as a DataLoader's, has run the script again"
        fix = 'move the script\'s code under `if __name__ == "__main__":`'
        raise ConfigError(f"{problem}; {fix}", code="conflict")

    if not _has_several_ranks():
        return Communicator()

    from comlad_device.script.ranks.joining import join_ranks

    return join_ranks(options)


def check_all_ranks_joined(communicator: Communicator) -> None:
    """Raise ConfigError if a process that has joined alone has since become one of many ranks."""
    size = _process_group_size()
    if communicator.size == 1 and size is not None and size > 1:
        problem = f"this process joined alone, but now trains as one of {size} ranks"
        raise ConfigError(f"{problem}; {_LAUNCH_HINT}", code="conflict")


def wait_for_ranks(function: str) -> None:
    """Wait until all ranks have called `function`; raises ComladError if one does not in time."""
    from comlad_device.script.ranks.roll_call import default_store, roll_call

    roll_call(default_store(), function)


def process_group_rank() -> int:
    """The rank of this process; 0 without a process group."""
    if _process_group_size() is None:
        return 0
    return int(sys.modules["torch.distributed"].get_rank())


def _has_several_ranks() -> bool:
    if "torch.distributed" not in sys.modules:
        return False
    size = _process_group_size()
    if size is not None:
        return size > 1
    if os.environ.get("WORLD_SIZE", "1") in ("", "1"):
        return False

    # Lightning's launcher runs the script again with these variables, after rank 0 has joined.
    if "RANK" not in os.environ and os.environ.get("LOCAL_RANK", "0") != "0":
        problem = "this rank was started by the training library, too late to join with rank 0"
        raise ConfigError(f"{problem}; {_LAUNCH_HINT}", code="conflict")
    return all(os.environ.get(name) for name in _LAUNCHER_VARIABLES)


def _process_group_size() -> int | None:
    """The size of the default process group; None unless it is initialized."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not distributed.is_available() or not distributed.is_initialized():
        return None
    return int(distributed.get_world_size())
