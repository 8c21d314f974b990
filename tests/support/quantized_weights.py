"""A frozen int8 weight like those of torchao: a tensor subclass that supports few operations."""

from typing import Any

import torch


class Int8Weight(torch.Tensor):  # type: ignore[misc]  # mypy does not read PyTorch
    integers: torch.Tensor
    scale: torch.Tensor

    def __new__(cls, integers: torch.Tensor, scale: torch.Tensor) -> Int8Weight:
        weight: Int8Weight = torch.Tensor._make_wrapper_subclass(
            cls, integers.shape, dtype=scale.dtype
        )
        weight.integers = integers
        weight.scale = scale
        return weight

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["integers", "scale"], None

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is not torch.ops.aten.detach.default:
            raise NotImplementedError(func)
        return cls(args[0].integers, args[0].scale)


def quantize(layer: torch.nn.Module) -> None:
    """Replace the weight of a linear layer."""
    values = layer.get_parameter("weight").detach()
    scale = values.abs().max() / 100
    weight = Int8Weight((values / scale).to(torch.int8), scale)
    layer.weight = torch.nn.Parameter(weight, requires_grad=False)
