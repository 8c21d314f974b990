"""Recognize PEFT's frozen copies of trainable tensors.

PEFT keeps the frozen original of a layer that it makes trainable, such as a new classification
head. Without a seed, that original differs between the sites. This is harmless unless the model
calls it. No other copy is exempt, because a script could use its weights without calling it.
"""

import sys
from typing import Any

from comlad.arrays.tensors import is_torch
from comlad_device.script.model.tensors import ModelTensors, is_plain


def modules_of_frozen_copy(tensors: ModelTensors, name: str) -> list[Any]:
    """The modules whose forward hooks show the use of a frozen copy; empty for any other tensor.

    Args:
        tensors: The model, before it has received the server's weights.
        name: The name of a tensor, which the model may lack.
    """
    if name not in tensors.frozen or "original_module" not in name.split("."):
        return []
    tensor = tensors.by_name[name]
    if not any(_are_equal(tensor, tensors.by_name[sent]) for sent, *_ in tensors.sent_names):
        return []

    torch = sys.modules["torch"]
    without_hooks = (torch.jit.ScriptModule, torch.nn.ParameterDict, torch.nn.ParameterList)
    return [
        module
        for outermost in tensors.modules
        for module in outermost.modules()
        if not isinstance(module, without_hooks)
        and any(each is tensor for each in module.parameters(recurse=False))
    ]


def _are_equal(first: Any, second: Any) -> bool:
    are_plain = is_torch(second) and is_plain(first) and is_plain(second)
    if not are_plain or first.is_meta or first.is_sparse:
        return False
    properties = [(each.shape, each.dtype, each.device, each.layout) for each in (first, second)]
    return properties[0] == properties[1] and bool(first.equal(second))
