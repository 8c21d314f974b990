"""The objective of a network that predicts a class or a number for each sample."""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import NDArray

from comlad.config import is_reference, loaded_function, unknown
from comlad.datasets import Data
from comlad.errors import ConfigError
from comlad.problems._neural_network import NeuralNetwork, blaming, setting_error
from comlad.problems._protocol import Floats, Indices, Vector
from comlad.problems._pytorch.clipping import SampleClipper
from comlad.problems._pytorch.modules import LOSSES, MODULES, weighted_cross_entropy
from comlad.problems._pytorch.network import (
    Forward,
    Replica,
    checksum,
    has_embedding_layer,
    run_seeded,
)
from comlad.problems._pytorch.objective import TorchObjective
from comlad.problems._scores import scores
from comlad.problems._subsets import array_error, class_count, class_weights

# An image has at most four channels (RGBA).
_MAX_CHANNELS = 4


class LabelObjective(TorchObjective):
    """Classification for integer labels, otherwise regression; `loss` is [problem] loss."""

    _MIN_CHUNK = 4  # avoids chunks of a single sample, which some modules reject

    def __init__(self, data: Data, problem: NeuralNetwork, loss: str) -> None:
        super().__init__(data, problem)
        labels = self.labels
        if labels.ndim != 1:
            raise array_error("labels", f"must have shape (m,), but has shape {labels.shape}")
        if labels.dtype.kind in "iu":
            self._classes = class_count(labels, data.train.get("classes"))
        self._loss_name, self._loss = loss, _function("loss", loss, LOSSES)
        if self._classes and (weights := class_weights(data.train, self._classes)) is not None:
            self._loss = partial(weighted_cross_entropy, torch.tensor(weights))
        # Use two samples, because a module may mistake a single one for unbatched input.
        example = self.features[[0, -1]], labels[[0, -1]]
        # With a privacy ledger, errors must not depend on sample values.
        self._start(*(self._zeros() if "is_empty" in data.train else example))

    def clipped_gradients(self, model: Vector, subsets: Indices, clips: Floats) -> Floats:
        clipper, result = self._clipper, np.zeros((len(subsets), self.dimension))

        def compute(row: int, replica: Replica) -> None:
            subset, device = int(subsets[row]), self._network.device
            members = self._starts[subset] + np.arange(self.sizes[subset])
            for start in range(0, len(members), clipper.chunk):
                own = members[start : start + clipper.chunk]
                batch = self._batch(self.features[own], self.labels[own], device)
                limits = torch.tensor(clips[own])
                total = partial(clipper.clipped_sum, replica.module, *batch, limits)
                if self.draws_randomly:
                    # Reseed each chunk, so that a failing sample does not affect later dropout.
                    seed = checksum(replica.parameters) + 1_000_003 * subset + start
                    total = partial(run_seeded, seed % 2**64, device, total, self._inner_threads)
                result[row] += total().numpy()

        list(self._map(compute, len(subsets), model, training=True))
        return result

    def with_flipped_labels(self) -> Self:
        return self._with_labels((self._classes or 1) - 1 - self.labels)

    def evaluate(self, model: Floats) -> Mapping[str, float]:
        if not self.held_out:
            return {"loss": self.loss(model)}
        loss, metrics, rows = self._evaluate_held_out(
            model, self._as_rows if self._predicts() else None
        )
        if rows:
            metrics |= scores(np.concatenate(rows), self.held_out["labels"], self._encoding)
        return metrics | {"loss": loss}

    def outputs(self, model: Floats, features: NDArray[Any]) -> Vector | None:
        if not self._predicts():
            return None
        labels = np.zeros(len(features))
        return np.concatenate(self._batches(self._as_rows, model, features, labels))

    def check_batches(self, batch_size: int | None) -> None:
        """Test the module on the smallest batch, and on the samples with extreme values."""
        subset = int(np.where(self.sizes > 0, self.sizes, np.inf).argmin())
        size = int(self.sizes[subset])
        trials = {}
        if min(size, batch_size or size) == 1:
            cause = f"device {subset} has one sample" if size == 1 else "[sampling] batch_size is 1"
            trials[f"a batch of one sample, which occurs because {cause}"] = self._starts[[subset]]
        if (features := self.features).ndim == 2:  # possibly indices into an embedding
            extremes = np.array([features.argmin(), features.argmax()]) // features.shape[1]
            trials[f"features from {features.min():g} to {features.max():g}"] = extremes

        def forward(members: Indices, _: int, replica: Replica) -> None:
            self._apply(lambda *_: None, replica, features, self.labels, members)

        model = self._network.initial(0) if trials else np.empty(0)
        for description, members in trials.items():
            with blaming("model", self._problem.model, f"failed on {description}"):
                list(self._map(partial(forward, members), 1, model, training=True))

    @cached_property
    def _clipper(self) -> SampleClipper:
        network, problem = self._network, self._problem
        if self.has_half_precision:
            reason = "must be float32 with [privacy]: 16-bit floats are too coarse for clipping"
            raise setting_error("model", problem.model, reason, "conflict")
        if network.device.type != "cpu":
            message = '[privacy] requires device = "cpu": on a GPU, a sample can crash the process'
            raise ConfigError(message, key="device", code="conflict")
        example = self._batch(*self._zeros(), network.device)
        with network.replica(network.values(network.initial(0)), training=True) as replica:
            make = partial(SampleClipper, replica.module, self._loss, *example, problem.micro_batch)
            reason = "fails under torch.func.vmap, which [privacy] uses"
            with blaming("model", problem.model, reason, "conflict"):
                return run_seeded(0, network.device, make)

    def _zeros(self) -> tuple[NDArray[Any], NDArray[Any]]:
        """The features and labels of two dummy samples."""
        return np.zeros_like(self.features[[0, 0]]), np.zeros_like(self.labels[[0, 0]])

    def _batch(self, features: NDArray[Any], labels: NDArray[Any], device: Any) -> tuple[Any, Any]:
        """Convert samples to input and target tensors."""
        kind = torch.float32 if self._classes is None else torch.int64
        return _inputs(features, device), torch.tensor(labels, device=device, dtype=kind)

    def _predicts(self) -> bool:
        shape = self._network.output_shape
        if self._classes:
            return len(shape) == 2 and shape[1] >= self._classes
        return math.prod(shape) == 2  # one output for each of the two example samples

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
        # Embedding indices stay float32: bfloat16 cannot represent most integers above 256.
        if first.dtype.itemsize == 2 and (inputs.ndim > 2 or not has_embedding_layer(module)):
            inputs = inputs.to(first.dtype)
        outputs = module(inputs, **options)
        if isinstance(outputs, Mapping):  # possibly a transformers ModelOutput
            outputs = getattr(outputs, "logits", outputs)
        is_half = torch.is_tensor(outputs) and outputs.element_size() == 2
        return outputs.float() if is_half else outputs

    def _batch_shape(self, features: NDArray[Any]) -> tuple[int, ...]:
        return tuple(_inputs(features, "cpu").shape)

    def _check(self, module: Any, example: Forward) -> None:
        """Raise ConfigError unless the loss accepts the module's outputs for the example."""
        outputs, targets, _ = example
        shape = tuple(getattr(outputs, "shape", ()))
        classes = self._classes if self._loss_name == "cross-entropy" else None
        if classes is not None and (len(shape) != 2 or shape[1] < classes):
            found = f"shape {shape}" if shape else f"a {type(outputs).__name__}"
            reason = f"returned {found} for two samples; expected logits of shape (2, {classes})"
            raise setting_error("model", self._problem.model, reason, "mismatch")
        reason = f"failed on outputs of shape {shape} and labels {targets.tolist()}"
        with blaming("loss", self._loss_name, reason):
            loss = self._loss(outputs, targets)
            if valid := torch.is_tensor(loss) and loss.ndim == 0 and loss.requires_grad:
                loss.backward()  # fails for some labels that the loss accepts
        if not valid:
            reason = f"returned {loss}; expected a scalar tensor that depends on the outputs"
            raise setting_error("loss", self._loss_name, reason, "wrong-type")
        if shape[:1] == (2,):
            self._check_independence(module, targets.numpy())

    def _check_independence(self, module: Any, labels: NDArray[Any]) -> None:
        """Raise ConfigError if a sample's output in evaluation mode depends on its batch."""
        features, outputs = np.zeros_like(self.features[[0, 0]]), []
        for other in (0, 1):  # synthetic, so that all hosts agree; the module may reject them
            features[0] = other * (255 if features.dtype == np.uint8 else 1)
            with torch.no_grad(), torch.random.fork_rng([]), suppress(Exception):
                outputs.append(self._forward(module, features, labels, "cpu").outputs[1])
        if len(outputs) == 2 and not torch.allclose(*outputs, atol=1e-6, equal_nan=True):
            reason = (
                "mixes the samples of a batch in evaluation mode, so its metrics would depend on "
                "the order of the data; use batch statistics only in training mode"
            )
            raise setting_error("model", self._problem.model, reason, "conflict")


def _function(key: str, name: str, builtin: Mapping[str, Callable[..., Any]]) -> Callable[..., Any]:
    """Look up a built-in function by name, or load FILE.py:FUNCTION."""
    if name in builtin:
        return builtin[name]
    if not is_reference(name):
        error = unknown(key, name, [*builtin, "FILE.py:FUNCTION"])
        error.key = key
        raise error
    return loaded_function(name)


def _inputs(features: NDArray[Any], device: Any) -> Any:
    """Convert features to the module's input format."""
    # Copy the array: it may be unaligned, which can change floating-point rounding.
    inputs = torch.tensor(features, device=device)
    inputs = inputs / 255 if inputs.dtype == torch.uint8 else inputs.float()
    if inputs.ndim == 4 and inputs.shape[3] <= _MAX_CHANNELS < min(inputs.shape[1:3]):
        return inputs.permute(0, 3, 1, 2).clone(memory_format=torch.contiguous_format)
    return inputs.unsqueeze(1) if inputs.ndim == 3 else inputs
