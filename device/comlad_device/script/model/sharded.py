"""Tensors that are sharded across the ranks of a device: PyTorch's DTensor, which FSDP2 uses.

Every function also accepts a plain tensor or an array. PyTorch is never imported here.
"""

import sys
from typing import Any

_MODULE = "torch.distributed.tensor"


def is_sharded(tensor: Any) -> bool:
    """Return True for a DTensor."""
    module = sys.modules.get(_MODULE)
    return isinstance(tensor, getattr(module, "DTensor", ()))


def full_value(tensor: Any) -> Any:
    """The whole tensor. If it is sharded, this is a collective that all ranks must call."""
    if not is_sharded(tensor):
        return tensor
    # Shards that are offloaded to the CPU must return to the device that communicates.
    return tensor.detach().to(tensor.device_mesh.device_type).full_tensor()


def local_shard(tensor: Any) -> Any:
    """The part of the tensor that this rank holds. It shares the tensor's memory."""
    return tensor.detach().to_local() if is_sharded(tensor) else tensor


def shard_position(tensor: Any) -> tuple[int, ...]:
    """Identify this rank's part of the tensor. Ranks with the same position hold replicas."""
    if not is_sharded(tensor):
        return ()
    axes = zip(tensor.device_mesh.get_coordinate(), tensor.placements, strict=True)
    return tuple(index for index, placement in axes if not placement.is_replicate())


def assign(tensor: Any, value: Any) -> None:
    """Overwrite a PyTorch tensor with the whole tensor `value`, without any communication."""
    if is_sharded(tensor):
        distribute = sys.modules[_MODULE].distribute_tensor
        value = distribute(value, tensor.device_mesh, tensor.placements, src_data_rank=None)
    local_shard(tensor).detach().copy_(local_shard(value))
