"""The objective of a network that predicts a class, a number, or the labels of a custom loss."""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Self

import numpy as np
import torch
from torch import nn
from torch.utils._pytree import tree_leaves
from torch.utils.checkpoint import checkpoint

from comlad.config import is_reference, loaded_function, unknown
from comlad.datasets import Data
from comlad.errors import ConfigError
from comlad.problems._neural_network import NeuralNetwork, blaming, setting_error
from comlad.problems._pretrained import Pretrained
from comlad.problems._protocol import Floats, Indices, Vector
from comlad.problems._pytorch.clipping import SampleClipper
from comlad.problems._pytorch.modules import LOSSES, MODULES, weighted_cross_entropy
from comlad.problems._pytorch.network import Forward, Replica, checksum, has_layer, run_seeded
from comlad.problems._pytorch.objective import TorchObjective, even_slices, joined
from comlad.problems._scores import scores
from comlad.problems._subsets import Batch, array_error, class_count, class_weights

# An image has at most four channels (RGBA).
_MAX_CHANNELS = 4


class LabelObjective(TorchObjective):
    """Classification, regression or a custom loss; `loss` is [problem] loss.

    A custom loss may couple samples, as Cox's partial likelihood does, so it gets whole batches.
    """

    _MIN_CHUNK = 4  # avoids chunks of a single sample, which some modules reject

    def __init__(self, data: Data, problem: NeuralNetwork, loss: str) -> None:
        super().__init__(data, problem)
        labels = self.labels
        self._loss_name = loss
        self._loss = _function("loss", loss, LOSSES)
        self._has_custom_loss = loss not in LOSSES
        is_raw = self._has_custom_loss and not np.any(data.train.get("classes", 0))
        if labels.ndim != 1 and not is_raw:
            raise array_error("labels", f"must have shape (m,), but has shape {labels.shape}")
        if labels.dtype.kind in "iu" and not is_raw:
            self._classes = class_count(labels, data.train.get("classes"))
        if not labels.size:  # a blank sample, on which the loss cannot be tried
            self._loss = lambda out, _: sum(x.sum() for x in tree_leaves(out) if torch.is_tensor(x))
        self._is_raw = is_raw
        model = problem.model
        self._is_own_module = is_reference(model) and not isinstance(problem, Pretrained)
        self._are_images = self.features.ndim in (3, 4) and (
            self.features.dtype == np.uint8
            or not self._is_own_module
            or any(has_layer(model, kind) for kind in ("2d", "GroupNorm"))
        )
        self._chunk = 2  # for the trial
        if self._classes and (weights := class_weights(data.train, self._classes)) is not None:
            self._loss = partial(weighted_cross_entropy, torch.tensor(weights))
        # Use two samples, because a module may mistake a single one for unbatched input.
        example = self.features[[0, -1]], labels[[0, -1]]
        # With a privacy ledger, errors must not depend on sample values.
        features, labels = self._zeros() if "is_empty" in data.train else example
        self._start(features, labels, tuple(self._inputs(features).shape))

    def clipped_gradients(self, model: Vector, subsets: Indices, clips: Floats) -> Floats:
        clipper = self._clipper
        result = np.zeros((len(subsets), self.dimension))

        def compute(row: int, replica: Replica) -> None:
            subset = int(subsets[row])
            device = self._network.device
            members = self._starts[subset] + np.arange(self.sizes[subset])
            for start in range(0, len(members), clipper.chunk):
                own = members[start : start + clipper.chunk]
                batch = self._batch(self.features[own], self.labels[own], device)
                limits = torch.tensor(clips[own])
                add_up = partial(clipper.clipped_sum, replica.module, *batch, limits)
                if self.draws_randomly:
                    # Reseed each chunk, so that a failing sample does not affect later dropout.
                    seed = checksum(replica.parameters) + 1_000_003 * subset + start
                    add_up = partial(run_seeded, seed % 2**64, device, add_up, self._inner_threads)
                result[row] += add_up().numpy()

        list(self._map(compute, len(subsets), model, training=True))
        return result

    def with_flipped_labels(self) -> Self:
        if self._is_raw and self.labels.dtype.kind != "f":
            message = "label-flip cannot flip integer labels unless [problem] classes is set"
            raise ConfigError(message, code="conflict")
        return self._with_labels((self._classes or 1) - 1 - self.labels)

    def evaluate(self, model: Floats) -> Mapping[str, float]:
        if not self.held_out:
            return {"loss": self.loss(model)}
        has_scores = self._predicts() and not self._is_raw
        keeps = has_scores or self._problem.metric is not None
        metrics, kept = self._evaluate_held_out(model, lambda x: x[:2] if keeps else ())
        if not keeps:
            return metrics
        outputs, targets = joined(kept)
        if has_scores:
            metrics |= scores(self._as_rows(outputs), self.held_out["labels"], self.encoding)
        if self.encoding and self.encoding.label_scale:  # restore the user's unit
            mean, deviation = map(float, np.concatenate(self.encoding.label_scale))
            outputs = outputs * deviation + mean
            targets = targets * deviation + mean
        return metrics | self._problem.custom_metrics(outputs, targets)

    def outputs(self, model: Floats, features: Vector) -> Vector | None:
        if not self._predicts():
            return None
        labels = np.zeros(len(features))
        return self._as_rows(joined(self._batches(lambda x: x.outputs, model, features, labels)))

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
            self._apply(lambda _: None, replica, (features[members], self.labels[members]), members)

        model = self._network.initial(0) if trials else np.empty(0)
        for description, members in trials.items():
            with blaming("model", self._problem.model, f"failed on {description}"):
                list(self._map(partial(forward, members), 1, model, training=True))

    @cached_property
    def _clipper(self) -> SampleClipper:
        network = self._network
        problem = self._problem
        if self.has_half_precision:
            reason = "must be float32 with [privacy]: 16-bit floats are too coarse for clipping"
            raise setting_error("model", problem.model, reason, "conflict")
        if network.device.type != "cpu":
            message = '[privacy] requires device = "cpu": on a GPU, a sample can crash the process'
            raise ConfigError(message, key="device", code="conflict")
        example = self._batch(*self._zeros(), network.device)
        can_try = self._has_custom_loss and self.labels.size
        if can_try and _couples_samples(self._loss, network.output_shape, example[1]):
            reason = "is not a mean of per-sample losses, which [privacy] clips separately"
            raise setting_error("loss", self._loss_name, reason, "conflict")
        with network.replica(network.values(network.initial(0)), training=True) as replica:
            make = partial(SampleClipper, replica.module, self._loss, *example, problem.micro_batch)
            reason = "fails under torch.func.vmap, which [privacy] uses"
            with blaming("model", problem.model, reason, "conflict"):
                return run_seeded(0, network.device, make)

    def _zeros(self) -> Batch:
        """The features and labels of two dummy samples."""
        return np.zeros_like(self.features[[0, 0]]), np.zeros_like(self.labels[[0, 0]])

    def _batch(self, features: Vector, labels: Vector, device: Any) -> tuple[Any, Any]:
        kind = None if self._is_raw else torch.float32 if self._classes is None else torch.int64
        return self._inputs(features, device), torch.tensor(labels, device=device, dtype=kind)

    def _inputs(self, features: Vector, device: Any = "cpu") -> Any:
        # Copy the array: it may be unaligned, which can change floating-point rounding.
        inputs = torch.tensor(features, device=device)
        inputs = inputs / 255 if inputs.dtype == torch.uint8 else inputs.float()
        if not self._are_images:
            return inputs
        if inputs.ndim == 4 and inputs.shape[3] <= _MAX_CHANNELS < min(inputs.shape[1:3]):
            return inputs.permute(0, 3, 1, 2).clone(memory_format=torch.contiguous_format)
        return inputs.unsqueeze(1) if inputs.ndim == 3 else inputs

    def _predicts(self) -> bool:
        shape = self._network.output_shape
        if self._classes:
            return len(shape) == 2 and shape[1] >= self._classes
        return math.prod(shape) == 2  # one output for each of the two example samples

    def _as_rows(self, outputs: Any) -> Vector:
        rows = outputs.reshape(len(outputs), -1)
        return np.asarray(rows[:, : self._classes].float().cpu().numpy())

    def _build(self) -> Any:
        build = _function("model", name := self._problem.model, MODULES)
        if name in MODULES:
            return build(self._inputs(self.features[:1]).shape[1:], self._classes or 1)
        return build()

    def _forward(self, module: Any, features: Vector, labels: Vector, device: Any) -> Forward:
        inputs, targets = self._batch(features, labels, device)
        is_split = self._has_custom_loss and len(inputs) > self._chunk
        if not is_split or self._is_whole(module.training):
            outputs = self._logits(module, inputs)
        else:  # keep only the outputs of each part, and recompute the rest in the backward pass
            draws = self._network.draws[module.training]
            run = partial(checkpoint, use_reentrant=False, preserve_rng_state=draws)
            parts = (inputs[part] for part in even_slices(len(inputs), self._chunk))
            outputs = joined([run(lambda x: self._logits(module, x.clone()), x) for x in parts])
        return Forward(outputs, targets, partial(self._loss, outputs, targets))

    def _logits(self, module: Any, inputs: Any, **options: Any) -> Any:
        first = next((x for x in module.parameters() if x.is_floating_point()), inputs)
        # Embedding indices stay float32: bfloat16 cannot represent most integers above 256.
        embeds = (isinstance(x, nn.Embedding | nn.EmbeddingBag) for x in module.modules())
        if first.dtype.itemsize == 2 and (inputs.ndim > 2 or not any(embeds)):
            inputs = inputs.to(first.dtype)
        outputs = module(inputs, **options)
        if isinstance(outputs, Mapping):  # possibly a transformers ModelOutput
            outputs = getattr(outputs, "logits", outputs)
        is_half = torch.is_tensor(outputs) and outputs.element_size() == 2
        return outputs.float() if is_half else outputs

    def _check(self, module: Any, example: Forward) -> None:
        outputs, targets, _ = example
        shape = tuple(getattr(outputs, "shape", ()))
        classes = self._classes if self._loss_name == "cross-entropy" else None
        if classes is not None and (len(shape) != 2 or shape[1] < classes):
            found = f"shape {shape}" if shape else f"a {type(outputs).__name__}"
            reason = f"returned {found} for two samples; expected logits of shape (2, {classes})"
            raise setting_error("model", self._problem.model, reason, "mismatch")
        labels = f"{targets.dtype} labels of shape {tuple(targets.shape)}"
        hint = "; if these are classes, set classes" if self._is_raw else ""
        reason = f"failed on outputs of shape {shape} and {labels}{hint}"
        with blaming("loss", self._loss_name, reason):
            loss = self._loss(outputs, targets)
            valid = torch.is_tensor(loss) and loss.ndim == 0 and loss.requires_grad
            if valid and not isinstance(self._problem, Pretrained):
                module.train()  # a checkpoint must recompute in the example's mode
                loss.backward()  # fails for some labels that the loss accepts
                module.eval()
        if not valid:
            reason = f"returned {loss}; expected a scalar tensor that depends on the outputs"
            raise setting_error("loss", self._loss_name, reason, "wrong-type")
        if is_reference(self._problem.model):
            self._check_independence(module)

    def _check_independence(self, module: Any) -> None:
        """Find the modes that need whole batches; a module must not mix samples in evaluation."""
        shape = self._inputs(self.features[:1]).shape[1:]
        mixes = partial(_mixes_samples, run=self._logits, shape=shape)
        if self._is_own_module:
            self._needs_batch[True] = mixes(module.train()) is not False
        if found := mixes(module.eval()):
            reason = (
                "mixes the samples of a batch in evaluation mode, so its metrics would depend on "
                "the order of the data; use batch statistics only in training mode"
            )
            raise setting_error("model", self._problem.model, reason, "conflict")
        self._needs_batch[False] = found is None and self._is_own_module


def _function(key: str, name: str, builtin: Mapping[str, Callable[..., Any]]) -> Callable[..., Any]:
    """Look up a built-in function by name, or load FILE.py:FUNCTION."""
    if name in builtin:
        return builtin[name]
    if not is_reference(name):
        error = unknown(key, name, [*builtin, "FILE.py:FUNCTION"])
        error.key = key
        raise error
    return loaded_function(name)


def _mixes_samples(module: Any, run: Callable[..., Any], shape: Sequence[int]) -> bool | None:
    """Return True if a row of `run(module, inputs)` depends on the other samples.

    The test uses synthetic samples of this shape, so that all hosts agree. The result is None if
    the module rejects them, or if an output does not have one row per sample.
    """
    inputs = torch.zeros(3, *shape)
    state = torch.get_rng_state()
    results = []
    with torch.no_grad(), suppress(Exception):
        for others in (0, 1):
            inputs[[0, 2]] = others
            torch.set_rng_state(state)  # the same dropout masks
            results.append(tree_leaves(run(module, inputs.clone())))
        pairs = list(zip(*results, strict=True))
        if all(len(a) == 3 for a, _ in pairs):
            return not all(torch.allclose(a[1], b[1], atol=1e-6, equal_nan=True) for a, b in pairs)
    return None


def _couples_samples(loss: Callable[[Any, Any], Any], shape: Sequence[int], like: Any) -> bool:
    """Return True if a loss differs from the mean of its per-sample values on synthetic samples.

    The outputs have this `shape`, and the labels have the shape and dtype of the batch `like`.
    """
    outputs = torch.linspace(0.1, 0.9, 3 * math.prod(shape[1:])).square().reshape(3, *shape[1:])
    labels = like.new_ones(3, *like.shape[1:])
    labels[0] = 0
    with suppress(Exception):  # the loss need not accept these samples
        each = [loss(x[None], y[None]) for x, y in zip(outputs, labels, strict=True)]
        return not torch.allclose(loss(outputs, labels), sum(each) / 3, 1e-4, equal_nan=True)
    return False
