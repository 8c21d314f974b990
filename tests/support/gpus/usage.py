"""A log of the CUDA GPUs that each process has used, on real hardware and on the stand-in."""

import atexit
import json
import os
import sys

LOG_VARIABLE = "COMLAD_TEST_GPU_LOG"


def log_at_exit() -> None:
    """Let this process and its forks append a line to the log, unless they are killed."""
    _register_first()
    if sys.platform != "win32":
        # The fork server's exit handler removes PyTorch from `sys.modules`.
        os.register_at_fork(after_in_child=_register_first)


def _register_first() -> None:
    atexit.unregister(_log)
    atexit.register(_log)


def _log() -> None:
    path = os.environ.get(LOG_VARIABLE)
    cuda = sys.modules.get("torch.cuda")
    if not path or cuda is None or not cuda.is_initialized():
        return

    indices = range(cuda.device_count())
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    names = visible.split(",") if visible else [str(index) for index in indices]
    used = [names[index] for index in indices if cuda.max_memory_allocated(index)]

    entry = {"command": sys.argv, "gpus": used}
    with open(path, "a", encoding="utf-8") as file:
        file.write(json.dumps(entry) + "\n")
