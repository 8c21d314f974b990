"""Adapt a script to a run that keeps only the signs of its updates.

comlad does not configure a script's optimizers, and they need not be in `state`. A global PyTorch
hook therefore watches the steps of all optimizers. It changes neither the gradients nor the model.
"""

import inspect
import sys
from annotationlib import Format
from collections.abc import Iterator
from contextlib import ExitStack
from math import isclose
from typing import Any

from comlad.arrays.tensors import Array, Shapes
from comlad.errors import Notice, join_names
from comlad.rounds.stages.signs import Signs, ignored_setting_notice, skipped_decay_notice
from comlad_device.script._unused_weights import UnusedWeights
from comlad_device.script.model.tensors import ModelTensors

# A vote that moves a weight this many times as far as the script does defeats a small rate. With
# AdamW's default rate and one step per round, the factor is 20 for a model with 10,000 weights.
_MAX_AMPLIFICATION = 100

_Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class SignGuard:
    """Keeps a script's unused weights in place, and names the settings that have no effect.

    All ranks must call its methods. They do nothing if `signs` is None.

    Args:
        signs: The server's description of the run.
        shapes: The shape of each parameter by name, in the order of an update.
        cleanup: Removes the hook when the script leaves the run.
    """

    def __init__(self, signs: Signs | None, shapes: Shapes, cleanup: ExitStack) -> None:
        self._signs = signs
        self._shapes = shapes
        self._names: dict[int, str] = {}  # by the id of the tensor; empty between rounds
        self._unused = UnusedWeights()
        self._rates: dict[str, float] = {}  # the largest rate of each tensor in this round
        self._earlier_rates: dict[str, float] = {}
        self._chosen_decays: dict[str, float] = {}  # by tensor, unless it is the default
        self._has_scheduler = False
        self._has_checked_size = False
        self._has_warned_about_rates = False
        self._has_warned_about_decay = False

        if signs is not None and (module := sys.modules.get("torch.optim.optimizer")):
            handle = module.register_optimizer_step_pre_hook(self._before_step)
            cleanup.callback(handle.remove)

    def begin_round(self, tensors: ModelTensors) -> None:
        """Start to watch the steps that train these tensors."""
        self._names = {id(tensors.by_name[name]): name for name in self._shapes}
        self._unused = UnusedWeights()
        self._rates = {}

    def end_round(self, tensors: ModelTensors, change: Array) -> list[Notice]:
        """Set the change of the unused weights to zero, and return the warnings that are new.

        Args:
            tensors: The trained model.
            change: The flat weights at the start of the round minus the trained weights. It is
                empty on all ranks but the leader.
        """
        if self._signs is None:
            return []
        self._names = {}
        altered = self._unused.remove_from(change, self._shapes, tensors)

        warnings = []
        decays = [self._chosen_decays[name] for name in altered & self._chosen_decays.keys()]
        if decays and not self._has_warned_about_decay:
            self._has_warned_about_decay = True
            warnings.append(skipped_decay_notice(max(decays)))
        if self._signs.votes and not self._has_warned_about_rates:
            warning = self._rate_warning() or self._size_warning(change, self._signs.vote_step)
            if warning:
                self._has_warned_about_rates = True
                warnings.append(warning)
        self._earlier_rates = self._rates
        return warnings

    def _before_step(
        self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> _Arguments | None:
        """PyTorch's hook. `args` starts with the optimizer, and a result replaces the arguments."""
        is_positional = len(args) > 1
        closure = args[1] if is_positional else kwargs.get("closure")
        if not callable(closure):
            self._observe(optimizer)
            return None

        def observed_closure(*closure_args: Any, **closure_kwargs: Any) -> Any:
            # The gradients do not exist until the step calls its closure, as in Lightning.
            loss = closure(*closure_args, **closure_kwargs)
            self._observe(optimizer)
            return loss

        if is_positional:
            return (args[0], observed_closure, *args[2:]), kwargs
        return args, kwargs | {"closure": observed_closure}

    def _observe(self, optimizer: Any) -> None:
        default_decay = _default_decay(optimizer)
        for name, parameter, group in self._trained_parameters(optimizer):
            self._unused.observe(name, parameter)
            if rate := float(group.get("lr") or 0):  # a rate of 0 does freeze a tensor
                self._rates[name] = max(rate, self._rates.get(name, 0))
            if (decay := group.get("weight_decay")) and decay != default_decay:
                self._chosen_decays[name] = float(decay)
            self._has_scheduler |= "initial_lr" in group  # every PyTorch scheduler adds this key

    def _trained_parameters(self, optimizer: Any) -> Iterator[tuple[str, Any, dict[str, Any]]]:
        """Yield the name, the tensor and the group of each shared parameter with a gradient."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if id(parameter) in self._names and parameter.grad is not None:
                    yield self._names[id(parameter)], parameter, group

    def _rate_warning(self) -> Notice | None:
        """Warn if the learning rate differs between tensors, or between rounds."""
        if not self._rates:
            return None
        highest = max(self._rates.values())
        rates = [*self._rates.values(), *self._earlier_rates.values()]
        if not self._has_scheduler and all(isclose(rate, highest) for rate in rates):
            return None
        current = join_names([f"{rate:g}" for rate in sorted(set(self._rates.values()))])
        return ignored_setting_notice(
            f"the script's learning rate (now {current}) differs between parameter groups or "
            "follows a schedule, but a majority vote moves all weights by the server's [step]",
            fix="give all parameter groups the same constant rate",
        )

    def _size_warning(self, change: Array, vote_step: float) -> Notice | None:
        """Warn if the vote moves the weights much farther than the script's first update does."""
        if self._has_checked_size:  # later updates may be small because training has converged
            return None
        largest = float(max(change.max(initial=0), -change.min(initial=0)))
        self._has_checked_size = largest > 0
        if not 0 < _MAX_AMPLIFICATION * largest < vote_step:
            return None
        return ignored_setting_notice(
            f"the script has moved no weight by more than {largest:.2g}, but a majority vote "
            f"ignores its learning rate, and moves each weight by {vote_step:.2g} or more",
            fix="lower step.learning_rate",
        )


def _default_decay(optimizer: Any) -> object:
    """The weight decay that an optimizer of this class has if the script sets none."""
    signature = inspect.signature(type(optimizer), annotation_format=Format.FORWARDREF)
    parameter = signature.parameters.get("weight_decay")
    return None if parameter is None else parameter.default
