"""The objective of a network that predicts a class or a number for each sample."""

import math
from collections.abc import Callable, Mapping
from copy import copy
from functools import cached_property, partial
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import NDArray

from comlad.config import invalid, is_reference, loaded_function, require, unknown
from comlad.datasets import Data
from comlad.errors import ConfigError
from comlad.problems._linear_models import class_count, class_weights
from comlad.problems._protocol import Vector
from comlad.problems._pytorch.clipping import SampleClipper
from comlad.problems._pytorch.modules import LOSSES, MODULES, weighted_cross_entropy
from comlad.problems._pytorch.network import (
    Forward,
    Replica,
    checksum,
    draw,
    first_line,
    looks_up_codes,
)
from comlad.problems._pytorch.objective import P, TorchObjective
from comlad.problems._scores import scores

# Those of an image: up to red, green, blue and opacity.
_MAX_CHANNELS = 4


class LabelObjective(TorchObjective[P]):
    """A loss of the module's outputs and the labels, which are classes if they are integers.

    Args:
        data: The samples in subsets.
        problem: The keys.
        loss: As in `Torch`.
    """

    _MIN_CHUNK = 4  # so that none has a single sample, which some modules do not accept

    def __init__(self, data: Data, problem: P, loss: str) -> None:
        super().__init__(data, problem)
        labels, self._encoding = self.labels, data.encoding
        if labels.ndim != 1:
            raise ConfigError(f"labels {labels.shape}: must be (m,)")
        if labels.dtype.kind in "iu":
            self._classes = class_count(labels, data.train.get("classes"))
        self._loss_name, self._loss = loss, _function("loss", loss, LOSSES)
        if self._classes and (weights := class_weights(data.train, self._classes)) is not None:
            self._loss = partial(weighted_cross_entropy, torch.tensor(weights))
        # Two samples, since a module may mistake one for a sample without a batch.
        example = self.features[[0, -1]], labels[[0, -1]]
        # With a ledger no error may depend on the values of a sample.
        self._start(*(self._zeros() if "is_empty" in data.train else example))

    def clipped_gradients(
        self, model: Vector, subsets: NDArray[np.intp], clips: NDArray[np.float64]
    ) -> NDArray[np.float64]:
        clipper, result = self._clipper, np.zeros((len(subsets), self.dimension))

        def compute(row: int, replica: Replica) -> None:
            subset, device = int(subsets[row]), self._network.device
            members = self._starts[subset] + np.arange(self.sizes[subset])
            for start in range(0, len(members), clipper.chunk):
                own = members[start : start + clipper.chunk]
                batch = self._batch(self.features[own], self.labels[own], device)
                total = partial(
                    clipper.clipped_sum, replica.module, *batch, torch.tensor(clips[own])
                )
                if self.draws_randomly:
                    # For each chunk, or a sample that fails would shift the later ones' dropout.
                    seed = checksum(replica.parameters) + 1_000_003 * subset + start
                    total = partial(draw, seed % 2**64, device, total, self._inner_threads)
                result[row] += total().numpy()

        list(self._map(compute, len(subsets), model, training=True))
        return result

    def with_flipped_labels(self) -> Self:
        flipped = copy(self)
        flipped.labels = (self._classes or 1) - 1 - self.labels
        return flipped

    def evaluate(self, model: NDArray[np.float64]) -> Mapping[str, float]:
        if not self.held_out:
            return {"loss": self.loss(model)}
        loss, metrics, rows = self._test(model, self._as_rows if self._predicts() else None)
        if rows:
            metrics |= scores(np.concatenate(rows), self.held_out["labels"], self._encoding)
        return metrics | {"loss": loss}

    def outputs(self, model: NDArray[np.float64], features: NDArray[Any]) -> Vector | None:
        if not self._predicts():
            return None
        labels = np.zeros(len(features))
        return np.concatenate(self._batches(self._as_rows, model, features, labels))

    def check_batches(self, batch: int | None) -> None:
        """Try the module on the smallest batch, and on the samples with the extreme values."""
        subset = int(np.where(self.sizes > 0, self.sizes, np.inf).argmin())
        size = int(self.sizes[subset])
        trials = {}
        if min(size, batch or size) == 1:
            cause = f"device {subset} has one sample" if size == 1 else "[sampling] batch_size is 1"
            trials[f"a batch of one sample, since {cause}"] = self._starts[[subset]]
        if (features := self.features).ndim == 2:  # perhaps codes for an embedding
            extremes = np.array([features.argmin(), features.argmax()]) // features.shape[1]
            trials[f"features from {features.min():g} to {features.max():g}"] = extremes

        def forward(members: NDArray[np.intp], _: int, replica: Replica) -> None:
            self._apply(lambda *_: None, replica, features, self.labels, members)

        model = self._network.initial(0) if trials else np.empty(0)
        for description, members in trials.items():
            try:
                list(self._map(partial(forward, members), 1, model, training=True))
            except Exception as error:
                requirement = f"must accept {description} ({first_line(error)})"
                raise invalid("model", self._problem.model, requirement) from error

    @cached_property
    def _clipper(self) -> SampleClipper:
        network, problem = self._network, self._problem
        right = "must be float32 with [privacy]: shorter types round too coarsely to clip"
        require(not self.has_short_floats, "model", problem.model, right)
        right = "must be 'cpu' with [privacy]: on a GPU one sample's error can end the process"
        require(network.device.type == "cpu", "device", problem.device, right)
        example = self._batch(*self._zeros(), network.device)
        with network.replica(network.values(network.initial(0)), training=True) as replica:
            make = partial(SampleClipper, replica.module, self._loss, *example, problem.micro_batch)
            try:
                return draw(0, network.device, make)
            except Exception as error:
                right = "must work on single samples under torch.func.vmap with [privacy]"
                raise invalid("model", problem.model, f"{right} ({first_line(error)})") from error

    def _zeros(self) -> tuple[NDArray[Any], NDArray[Any]]:
        """The features and labels of two made-up samples."""
        return np.zeros_like(self.features[[0, 0]]), np.zeros_like(self.labels[[0, 0]])

    def _batch(self, features: NDArray[Any], labels: NDArray[Any], device: Any) -> tuple[Any, Any]:
        """Samples as inputs and targets."""
        kind = torch.float32 if self._classes is None else torch.int64
        return _inputs(features, device), torch.tensor(labels, device=device, dtype=kind)

    def _predicts(self) -> bool:
        shape = self._network.output_shape
        if self._classes:
            return len(shape) == 2 and shape[1] >= self._classes
        return math.prod(shape) == 2  # of two samples

    def _as_rows(self, batch: Forward) -> Any:
        rows = batch.outputs.reshape(len(batch.outputs), -1)
        return rows[:, : self._classes].float().cpu().numpy()

    def _build(self) -> Any:
        build = _function("model", name := self._problem.model, MODULES)
        if name in MODULES:
            return build(_inputs(self.features[:1], "cpu").shape[1:], self._classes or 1)
        return build()

    def _forward(
        self, module: Any, features: NDArray[Any], labels: NDArray[Any], device: Any
    ) -> Forward:
        inputs, targets = self._batch(features, labels, device)
        outputs = self._logits(module, inputs)
        return Forward(outputs, targets, partial(self._loss, outputs, targets))

    def _logits(self, module: Any, inputs: Any, **options: Any) -> Any:
        first = next((x for x in module.parameters() if x.is_floating_point()), inputs)
        # Codes for an embedding stay float32: bfloat16 lacks most whole numbers above 256.
        if first.dtype.itemsize == 2 and (inputs.ndim > 2 or not looks_up_codes(module)):
            inputs = inputs.to(first.dtype)
        outputs = module(inputs, **options)
        if isinstance(outputs, Mapping) and hasattr(outputs, "logits"):  # of transformers
            outputs = outputs.logits
        is_short = torch.is_tensor(outputs) and outputs.element_size() == 2
        return outputs.float() if is_short else outputs

    def _batch_shape(self, features: NDArray[Any]) -> tuple[int, ...]:
        return tuple(_inputs(features, "cpu").shape)

    def _check(self, module: Any, example: Forward) -> None:
        """Raise ConfigError unless the loss accepts what the module returns for the example."""
        outputs, targets, _ = example
        shape = tuple(getattr(outputs, "shape", ()))
        if self._loss_name == "cross-entropy" and self._classes is not None:
            fits = len(shape) == 2 and shape[1] >= self._classes
            found = (
                f"shape {shape}" if torch.is_tensor(outputs) else f"type {type(outputs).__name__}"
            )
            requirement = (
                f"returned outputs of {found} for two samples: must be a tensor of shape "
                f"(2, {self._classes}), an output for each class"
            )
            require(fits, "model", self._problem.model, requirement)
        try:
            loss = self._loss(outputs, targets)
            valid = torch.is_tensor(loss) and loss.ndim == 0 and loss.requires_grad
            if valid:
                loss.backward()  # fails for some labels that the loss accepts
        except Exception as error:
            requirement = f"must accept outputs of shape {shape} and labels {targets.tolist()}"
            raise invalid(
                "loss", self._loss_name, f"{requirement} ({first_line(error)})"
            ) from error
        requirement = f"returned {loss}: must return a scalar tensor, computed from the outputs"
        require(valid, "loss", self._loss_name, requirement)


def _function(key: str, name: str, builtin: Mapping[str, Callable[..., Any]]) -> Callable[..., Any]:
    """The function that a parameter names, built in or from a file."""
    if name in builtin:
        return builtin[name]
    if not is_reference(name):
        raise unknown(key, name, [*builtin, "FILE.py:FUNCTION"])
    return loaded_function(name)


def _inputs(features: NDArray[Any], device: Any) -> Any:
    """Samples as the module gets them."""
    # A copy, since an array's address may not be aligned, which can change the last bits.
    inputs = torch.tensor(features, device=device)
    inputs = inputs / 255 if inputs.dtype == torch.uint8 else inputs.float()
    if inputs.ndim == 4 and inputs.shape[3] <= _MAX_CHANNELS < min(inputs.shape[1:3]):
        return inputs.permute(0, 3, 1, 2).clone(memory_format=torch.contiguous_format)
    return inputs.unsqueeze(1) if inputs.ndim == 3 else inputs
