"""`comlad.save_initial`: write the model that the server starts from."""

from collections.abc import Iterable
from os import PathLike
from pathlib import Path
from typing import Any

from comlad.arrays.tensors import save_tensors
from comlad_device.script._launch import process_group_rank, wait_for_ranks
from comlad_device.script.model import ModelTensors, full_value, is_sharded, summarize_unsent


def save_initial(
    model: Any,
    path: str | PathLike[str],
    *,
    keep_local: Iterable[str] = (),
    buffers: Iterable[str] | None = None,
) -> None:
    """Write the initial model for `[problem] kind = "script"` as a safetensors file.

    The file contains the tensors that devices send to the server, and records which of them are
    buffers. Tied weights are stored once. Local tensors are left out. Of frozen parameters and
    non-persistent buffers, it contains only a summary, with which each device compares its own.

    In a `torch.distributed` job, only rank 0 writes the file. If the model is sharded, every rank
    must call this function.

    Args:
        model: A PyTorch module, or a dict of modules, tensors and numpy arrays.
        path: The file to write.
        keep_local: Patterns such as "head.*" for the names of the tensors that stay on each device.
            Pass the same patterns to `comlad.join`.
        buffers: For a dict, patterns for the names of its buffers, as in `comlad.join`.

    Raises:
        ConfigError: The model has an unsupported type, or a pattern matches no tensor.
    """
    tensors = ModelTensors(model, keep_local, buffers)
    if any(is_sharded(tensor) for tensor in (tensors.by_name | tensors.unsent).values()):
        wait_for_ranks("comlad.save_initial")
    write_initial(tensors, Path(path), is_writer=process_group_rank() == 0)


def write_initial(tensors: ModelTensors, path: Path, *, is_writer: bool) -> None:
    """Gather the shared tensors from all ranks, and write them on the one that `is_writer`."""
    sent = {}
    for name, *_ in tensors.sent_names:
        tensor = tensors.by_name[name]
        whole = full_value(tensor)
        if is_writer:  # the whole of a sharded model may fit only into host memory
            sent[name] = whole.cpu() if is_sharded(tensor) else whole
    unsent = summarize_unsent(tensors)

    if is_writer:
        save_tensors(path, sent, tensors.buffers & sent.keys(), unsent)
