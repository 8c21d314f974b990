"""`comlad.save_initial`: write the model that the server starts from."""

from collections.abc import Iterable
from os import PathLike
from pathlib import Path
from typing import Any

from comlad.arrays.tensors import save_tensors
from comlad_device.script._launch import process_group_rank, wait_for_ranks
from comlad_device.script.model.sharded import full_value, is_sharded
from comlad_device.script.model.tensors import ModelTensors, is_plain
from comlad_device.script.model.unsent import summarize_unsent

# 800 MB in float32. The server holds these values in memory, and repeats them in each model file.
_MAX_FROZEN_VALUES = 200_000_000


def save_initial(
    model: Any,
    path: str | PathLike[str],
    *,
    keep_local: Iterable[str] = (),
    buffers: Iterable[str] | None = None,
) -> None:
    """Write the initial model for `[problem] kind = "script"` as a safetensors file.

    The file contains the model's `state_dict` without the local tensors, and records which tensors
    are buffers, tied or frozen. The server copies the frozen parameters to its model files. They
    are left out if they exceed 200 million values, as the base of a LoRA adapter often does. Each
    device compares its frozen parameters and non-persistent buffers with a summary in the file.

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
    """Gather the tensors from all ranks, and write them on the one that `is_writer`."""
    frozen = _frozen_names_to_store(tensors)
    stored: dict[str, Any] = {}
    for names in (*tensors.sent_names, *([name] for name in frozen)):
        tensor = tensors.by_name[names[0]]
        whole = full_value(tensor)
        if is_writer:  # the whole of a sharded model may fit only into host memory
            stored |= dict.fromkeys(names, whole.cpu() if is_sharded(tensor) else whole)
    unsent = summarize_unsent(tensors)

    if is_writer:
        tied = {alias: name for name, *aliases in tensors.sent_names for alias in aliases}
        buffers = tensors.buffers & stored.keys()
        save_tensors(path, stored, buffers, unsent, tied=tied, frozen=frozen)


def _frozen_names_to_store(tensors: ModelTensors) -> list[str]:
    """The frozen parameters that are not local and have ordinary values, unless they are large."""
    frozen = {
        name: tensor
        for name, tensor in tensors.by_name.items()
        if name in tensors.frozen and name not in tensors.local
    }
    if sum(tensor.numel() for tensor in frozen.values()) > _MAX_FROZEN_VALUES:
        return []
    return [name for name, tensor in frozen.items() if is_storable(tensor)]


def is_storable(tensor: Any) -> bool:
    """Return False for a tensor that safetensors cannot represent, or that is offloaded."""
    is_dense = str(tensor.layout) == "torch.strided"
    is_special = tensor.is_quantized or tensor.is_complex() or tensor.is_meta
    return (is_plain(tensor) or is_sharded(tensor)) and is_dense and not is_special
