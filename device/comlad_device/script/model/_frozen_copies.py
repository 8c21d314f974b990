"""Find out whether a model uses its frozen copies of trainable tensors.

Libraries that make a layer trainable may keep its frozen original, as PEFT does with a new
classification head. Without a seed, that original differs between the sites. This is harmless
unless the model calls it, as it would call a frozen reference network.
"""

from collections.abc import Iterable
from typing import Any

from comlad_device.script.model._tensors import ModelTensors, is_plain


class _CallFlag:
    """A forward hook. Unlike a closure, it lets the script pickle its model."""

    was_called = False

    def __call__(self, module: Any, inputs: Any) -> None:
        self.was_called = True


class FrozenCopies:
    """Watches the modules of the frozen parameters that equal a trainable one.

    Args:
        tensors: The model, before it has received the server's weights.
        candidates: The names of the tensors to consider.
    """

    def __init__(self, tensors: ModelTensors, candidates: Iterable[str]) -> None:
        self._flags: dict[str, _CallFlag] = {}
        self._hooks: list[Any] = []

        trained = [tensors.by_name[name] for name, *_ in tensors.sent_names]
        for name in tensors.frozen.intersection(candidates):
            tensor = tensors.by_name[name]
            if not any(_are_equal(tensor, other) for other in trained):
                continue
            for module in tensors.modules_with(tensor):
                flag = self._flags.setdefault(name, _CallFlag())
                self._hooks.append(module.register_forward_pre_hook(flag))

    def __contains__(self, name: str) -> bool:
        return name in self._flags

    def stop(self) -> set[str]:
        """Remove the hooks, and return the names of the copies whose modules have been called."""
        for hook in self._hooks:
            hook.remove()
        return {name for name, flag in self._flags.items() if flag.was_called}


def _are_equal(first: Any, second: Any) -> bool:
    if not (is_plain(first) and is_plain(second)) or first.is_meta or first.is_sparse:
        return False
    properties = [(each.shape, each.dtype, each.device, each.layout) for each in (first, second)]
    return properties[0] == properties[1] and bool(first.equal(second))
