"""Undo the side effects of an evaluation, so that its schedule does not change the training."""

import random
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np

from comlad.arrays.tensors import is_torch
from comlad.arrays.torch_internals import without_broadcasts
from comlad_device.script.model.accelerators import restoring_torch_generators
from comlad_device.script.model.classification import is_ddp, modules_by_prefix
from comlad_device.script.model.tensors import ModelTensors


@contextmanager
def without_side_effects(model: Any, keep_local: Iterable[str]) -> Iterator[None]:
    """Run a block with the model in evaluation mode, and then restore what training depends on.

    This restores the global random generators of Python, numpy and PyTorch, the local tensors, and
    a module's modes and gradients. It does not restore shared or frozen tensors.
    """
    with ExitStack() as stack:
        _restore_generators_later(stack)
        stack.enter_context(_restoring_local_tensors(model, keep_local))
        for module in modules_by_prefix(model).values():
            stack.enter_context(_evaluation_mode(module))
            stack.enter_context(_without_gradients(module))
            for wrapper in filter(is_ddp, module.modules()):
                stack.enter_context(without_broadcasts(wrapper))
        yield


def _restore_generators_later(stack: ExitStack) -> None:
    # Even a DataLoader that does not shuffle draws a seed from PyTorch's generator.
    stack.callback(random.setstate, random.getstate())
    stack.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002 (scripts use it)
    if "torch" in sys.modules:
        stack.enter_context(restoring_torch_generators())


@contextmanager
def _restoring_local_tensors(model: Any, keep_local: Iterable[str]) -> Iterator[None]:
    before = ModelTensors(model, keep_local)
    copies = {name: _copy(before.by_name[name]) for name in before.local}
    yield

    after = ModelTensors(model, keep_local)
    for name, copy in copies.items():
        tensor = after.by_name[name]
        if is_torch(tensor):
            tensor.detach().copy_(copy)
        elif tensor is model[name] and tensor.flags.writeable:
            tensor[...] = copy
        elif not np.array_equal(tensor, copy):  # an immutable array has been replaced
            model[name] = copy


def _copy(tensor: Any) -> Any:
    return tensor.detach().clone() if is_torch(tensor) else tensor.copy()


@contextmanager
def _evaluation_mode(model: Any) -> Iterator[None]:
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    yield

    # `train` also sets the mode of a module's children, which come later in the list.
    for module, was_training in modes:
        if module.training != was_training:
            module.train(was_training)


@contextmanager
def _without_gradients(model: Any) -> Iterator[None]:
    gradients = [(parameter, parameter.grad) for parameter in model.parameters()]
    for parameter, _ in gradients:
        parameter.grad = None
    yield

    for parameter, gradient in gradients:
        parameter.grad = gradient
