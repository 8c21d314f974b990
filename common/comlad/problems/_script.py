"""The problem "script": each device runs the user's own training script."""

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Annotated, Any, ClassVar, Literal, Self, TypeGuard

import numpy as np
from numpy.random import Generator

from comlad.arrays.tensor_files import TensorFiles
from comlad.arrays.tensors import (
    Layout,
    Shapes,
    flatten,
    named_numbers,
    read_frozen,
    read_tensors,
    total_size,
    views,
)
from comlad.config.checks import error_context
from comlad.config.fields import Validated
from comlad.errors import ConfigError, describe_exception
from comlad.plugins.files import is_reference, loaded_function
from comlad.problems._interface import (
    Indices,
    Objective,
    ObjectiveCapabilities,
    ProblemCapabilities,
    Vector,
)
from comlad.problems.datasets import Arrays, Data
from comlad.system.threads import use_torch_threads


@dataclass(frozen=True, slots=True)
class ScriptProblem(Validated):
    """A model that devices train with their own code and data, through `comlad.join`.

    A device's update is x_t − y, where x_t is the global model and y is the locally trained model.
    With the mean as aggregator, a server learning rate of 1 therefore averages the local models.

    Args:
        initial: The safetensors file with the initial model (default: the model that
            `devices.command` passes to `comlad.join`); see `comlad.save_initial`. For a sharded
            model, name its model.safetensors.index.json, or the directory with that file.
        evaluate: "FILE.py:FUNCTION", which the server calls with the model as a dict of numpy
            arrays, and which returns numbers by name (default: only devices evaluate the model).
        validation: "FILE.py:FUNCTION", which the server calls like `evaluate`, and which returns
            one number: the loss on the server's validation samples. An aggregator such as
            "validated-weights" needs it. It must be deterministic, and must not use test samples.
        weights: "samples" weights each update by the count that its script passes to `round.send`.
    """

    initial: str = ""
    evaluate: str | None = None
    validation: Annotated[str, is_reference, "must be FILE.py:FUNCTION"] | None = None
    weights: Literal["equal", "samples"] = "equal"

    SERVER_ONLY: ClassVar = ("initial", "evaluate", "validation")

    capabilities = ProblemCapabilities(runs_scripts=True)

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        if self.validation is not None and self.validation == self.evaluate:
            message = (
                "validation and evaluate are the same function; give each its own samples, because "
                "the model is tuned on the validation samples"
            )
            raise ConfigError(message, key="validation", code="conflict")

    def resolve_paths(self, directory: PurePath) -> Self:
        if not self.initial:
            return self
        return replace(self, initial=str(directory / self.initial))

    def load(self, subsets: int, seed: int) -> Data:
        """Read the initial file, and return its `Layout` as JSON bytes in the array "layout".

        This is the only data that the devices receive.
        """
        if not os.path.exists(self.initial):
            message = (
                f"initial must name an existing file, but is {self.initial!r}; write it with "
                'comlad.save_initial(model, "initial.safetensors"), and set problem.initial'
            )
            raise ConfigError(message, key="initial", code="missing")

        with error_context("initial:"):
            layout, _ = read_tensors(Path(self.initial))
        return self.data_for(layout)

    @staticmethod
    def data_for(layout: Layout) -> Data:
        """The data of a model with these tensors."""
        return Data({"layout": np.frombuffer(layout.to_json().encode(), np.uint8)})

    def objective(self, data: Data) -> ScriptObjective:
        encoded_layout = data.train.get("layout", np.empty(0))
        layout = Layout.from_json(encoded_layout.tobytes())
        if self.initial:
            arrays = TensorFiles(Path(self.initial))
            buffers = flatten(layout.buffers, arrays, layout.dtype)
            frozen = read_frozen(arrays)  # now, because the file may change during a long run
        else:
            # A device receives the buffers from the server, so allocate no memory for them.
            buffers = np.broadcast_to(np.zeros(1, layout.dtype), total_size(layout.buffers))
            frozen = {}
        return ScriptObjective(
            problem=self,
            layout=layout,
            buffers=buffers,
            frozen=frozen,
            dtype=np.dtype(layout.dtype),
        )


@dataclass(frozen=True, eq=False)
class ScriptObjective(Objective):
    """The objective of `ScriptProblem`, whose loss and data only the devices' scripts know.

    It provides the initial model and the server's evaluation, but cannot compute gradients.
    """

    problem: ScriptProblem
    layout: Layout
    buffers: Vector
    frozen: Arrays  # the frozen parameters of the initial file; empty on a device
    dtype: np.dtype[Any]

    capabilities = ObjectiveCapabilities(runs_scripts=True)

    @property
    def dimension(self) -> int:
        return total_size(self.layout.parameters)

    def parameter_shapes(self) -> Shapes:
        return self.layout.parameters

    def initial(self, rng: Generator) -> Vector:
        arrays = TensorFiles(Path(self.problem.initial))
        return flatten(self.layout.parameters, arrays, self.layout.dtype)

    def initial_buffers(self) -> Vector:
        return self.buffers

    def with_buffers(self, buffers: Vector) -> Self:
        return replace(self, buffers=buffers)

    def gradients(self, model: Vector, subsets: Indices) -> Vector:
        message = (
            "the attack computes gradients, but a training script provides only its update; "
            "choose an attack that changes the update, such as sign-flip"
        )
        raise ConfigError(message, key="attack", code="conflict")

    def loss(self, model: Vector) -> float:
        return self.evaluate(model).get("loss", np.nan)

    def evaluate(self, model: Vector) -> Mapping[str, float]:
        if self.problem.evaluate is None:
            return {}
        try:
            evaluate = loaded_function(self.problem.evaluate)
            return named_numbers(evaluate(self._copied_arrays(model)))
        except Exception as error:
            message = f"[problem] evaluate failed: {describe_exception(error)}"
            raise ConfigError(message, key="problem.evaluate", code="failed") from error

    def validation_loss(self, model: Vector, buffers: Vector) -> float:
        """Call the user's `validation`; raises ConfigError if it fails or returns no number."""
        assert self.problem.validation is not None
        if "torch" in sys.modules:
            use_torch_threads(1)  # the thread count affects rounding, and thereby the next model
        arrays = self.with_buffers(buffers)._copied_arrays(model)
        try:
            loss = loaded_function(self.problem.validation)(arrays)
            return named_numbers({"loss": loss})["loss"]
        except Exception as error:
            message = f"[problem] validation failed to return a number: {describe_exception(error)}"
            raise ConfigError(message, key="problem.validation", code="failed") from error

    def named_arrays(self, model: Vector) -> Arrays:
        layout = self.layout
        arrays = dict(views(layout.parameters, model.astype(self.dtype, copy=False)))
        arrays.update(views(layout.buffers, self.buffers.copy()))
        for name, integer_dtype in layout.integers.items():
            arrays[name] = np.array(np.rint(arrays[name]), integer_dtype)
        for alias, name in layout.tied.items():
            arrays[alias] = arrays[name]
        return {**arrays, **self.frozen}

    def file_metadata(self) -> Mapping[str, str]:
        return self.layout.to_metadata(self.frozen)

    def _copied_arrays(self, model: Vector) -> Arrays:
        """The argument for a function of the user, which may modify it."""
        return {name: array.copy() for name, array in self.named_arrays(model).items()}


def runs_scripts(problem: object) -> TypeGuard[ScriptProblem]:
    """Return True if training scripts compute the updates of a problem."""
    return ProblemCapabilities.of(problem).runs_scripts
