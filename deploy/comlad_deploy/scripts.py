"""The environment of the training scripts that a run starts, and its response to their failure."""

import logging
import os
import sys
from pathlib import Path

from comlad.engine import Devices
from comlad.experiment import Experiment
from comlad_server.side_process import process_environment

logger = logging.getLogger(__name__)


def script_environment(devices: Devices, device: int) -> dict[str, str]:
    """The environment of a script on a machine that runs all devices."""
    return process_environment() | {
        "COMLAD_DEVICE": str(device),
        "COMLAD_DEVICE_COUNT": str(devices.count),
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", "1"),  # as with torchrun
        # "python" is this interpreter, even if its virtual environment is not activated.
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()]),
        "PYTHONUNBUFFERED": "1",
    }


class ScriptFailures:
    """Decides whether a run continues after a device's script has failed.

    If `strict`, it never does: a study must not compare runs with different devices.
    """

    def __init__(self, experiment: Experiment, strict: bool) -> None:
        self._experiment, self.is_strict = experiment, strict
        self.devices: set[int] = set()

    def tolerates(self, device: int, reason: str) -> bool:
        """Record a failure; return True, with a warning, if the other devices suffice."""
        devices, is_new = self._experiment.devices, device not in self.devices
        self.devices.add(device)
        left, f = devices.count - len(self.devices), devices.tolerated
        if not (devices.max_staleness and devices.missing == "late"):  # see `Roster`
            f = max(f - len(self.devices), 0)
        is_enough = left >= max(devices.required_replies, 2 * f + 1)
        if self.is_strict or not is_enough or self._experiment.aggregator.shortfall(left, f):
            return False
        if is_new:
            logger.warning("%s; the run continues without this device", reason)
        return True
