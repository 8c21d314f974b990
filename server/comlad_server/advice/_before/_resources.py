"""Warn before the training if the disk has no room for its checkpoints and its results."""

import shutil
from pathlib import Path
from typing import cast

from comlad.algorithms.optimizers import Sgd, Step, StepCapabilities
from comlad.errors import Notice
from comlad.problems import ScriptObjective
from comlad.wire import readable_bytes
from comlad_server.setup import PreparedRun

# While a checkpoint is written, the two before it still exist.
_CHECKPOINTS_ON_DISK = 3


def disk_space_warnings(
    prepared: PreparedRun, out: Path, *, saves_checkpoints: bool, runs_devices: bool = False
) -> list[Notice]:
    """Warn if the model's files do not fit into `out`, which need not exist yet.

    With `runs_devices`, a checkpoint also contains the devices' states.

    Warns:
        low-disk-space: The disk has no room for the run's checkpoints and results.
            Fix: Free some space, or choose a different --out.
    """
    method = prepared.method
    model_bytes = method.width * method.dtype.itemsize
    needed = 2 * model_bytes  # model.npy and model.safetensors
    if isinstance(prepared.objective, ScriptObjective):
        needed += prepared.objective.extra_bytes
    if saves_checkpoints:
        checkpoint_bytes = model_bytes * _checkpoint_vectors(prepared, runs_devices=runs_devices)
        needed = max(_CHECKPOINTS_ON_DISK * checkpoint_bytes, checkpoint_bytes + needed)

    try:
        out = out.absolute()
        existing = next(path for path in (out, *out.parents) if path.exists())
        usage = shutil.disk_usage(existing)
        # A file system that does not report its size has a total of 0.
        if usage.total == 0 or needed <= usage.free:
            return []
        # A resumed run replaces its arrays.
        available = usage.free + sum(file.stat().st_size for file in out.rglob("*.np[yz]"))
    except OSError:  # writing to the directory reports this
        return []
    if needed <= available:
        return []
    text = (
        f"the run writes up to {readable_bytes(needed)} to {out}, but only "
        f"{readable_bytes(available)} is available; free some space, or choose a different --out"
    )
    return [Notice("low-disk-space", text)]


def _checkpoint_vectors(prepared: PreparedRun, *, runs_devices: bool) -> int:
    """The number of model-sized vectors in a checkpoint."""
    method = prepared.method
    experiment = prepared.experiment
    count = 1 + _optimizer_vectors(experiment.step)
    count += method.device_count * method.estimator.state_size.server
    if runs_devices:
        count += method.device_count * method.state.vector_count
    if experiment.downlink.bits is not None:
        count += 1  # the devices' copy of the model
    if method.aggregator.keeps_aggregate:
        count += 8 // method.dtype.itemsize  # it is float64
    return count


def _optimizer_vectors(step: Step) -> int:
    if StepCapabilities.of(step).like_sgd:
        return 1 if cast("Sgd", step).momentum else 0
    if StepCapabilities.of(step).skips_zeros:  # which declares that the step has no state
        return 0
    return 2  # two moments, as in Adam
