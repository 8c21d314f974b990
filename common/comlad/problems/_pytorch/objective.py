"""Compute the gradients and metrics of a neural network on all cores.

Each gradient is computed by one thread, with its own copy of the module and with PyTorch limited
to a single thread. Results are therefore bitwise independent of the number of cores and of any
concurrent work. With `all_cores`, gradients are computed one at a time by all of PyTorch's threads.

To bound the memory, a batch is split into *chunks*, each of which gets its own forward pass.
"""

import logging
import math
from abc import abstractmethod
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager
from copy import copy
from functools import partial
from pathlib import Path
from typing import Any, Literal, Self, TypeVar
from weakref import WeakValueDictionary

import numpy as np
import torch
from numpy.random import Generator, SeedSequence
from torch.utils._pytree import tree_map

from comlad.config import is_reference, loaded_function
from comlad.datasets import Arrays, Data
from comlad.problems._neural_network import NeuralNetwork, blaming
from comlad.problems._pretrained import Pretrained
from comlad.problems._protocol import Floats, Indices, Vector
from comlad.problems._pytorch.huggingface import save_full_model
from comlad.problems._pytorch.network import FlatModule, Forward, Replica, checksum, run_seeded
from comlad.problems._scores import HELD_OUT_LOSS
from comlad.problems._subsets import Batch, SampleObjective
from comlad.process.threads import available_cores, fork_safe_pool, use_torch_threads
from comlad.tensors import to_numpy

T = TypeVar("T")

# `comlad run` shows the messages of this logger together with its progress.
logger = logging.getLogger("comlad.evaluation")

# A module is tested on a batch of this size. It could mistake a single sample for unbatched input.
EXAMPLE_SAMPLES = 2
# By default, a chunk has at most this many samples.
_MAX_CHUNK = 128
# By default, a chunk produces at most this many activations, summed over all layers.
_MAX_ACTIVATIONS = 2**26
# Evaluation logs its progress after this many activations, about 30 seconds on one core.
_ACTIVATIONS_PER_LOG_LINE = 2**30

# A process builds several objectives for one problem, such as for training and for evaluation. This
# cache lets them share one copy of a pretrained model.
_networks: WeakValueDictionary[Hashable, FlatModule] = WeakValueDictionary()


class TorchObjective(SampleObjective):
    """The base class of objectives whose model x is the trainable parameters of a PyTorch module.

    f_k(x) is the summed loss of the samples in subset k, times the subset's factor s_k.

    A subclass builds the module and runs its forward pass. Its constructor must call `_start`.
    """

    dtype = np.dtype(np.float32)
    evaluation_every = 10
    evaluation_samples: int | Literal["all"] = 5000
    _MIN_CHUNK = 1
    _network: FlatModule
    # `with_buffers` sets the next two attributes. These are the buffers from which training starts.
    _buffers: Vector | None = None
    # Maps each subset to its buffers after its latest gradient.
    _trained: dict[int, Vector] | None = None

    def __init__(self, data: Data, problem: NeuralNetwork) -> None:
        super().__init__(data)
        self._problem = problem
        self._classes: int | None = None
        self._has_custom_loss = False  # such a loss may couple samples, so it gets whole batches
        # A subclass sets these if it finds that the module may mix the samples of a batch.
        self._trains_on_whole_batches = False
        self._evaluates_whole_batches = False

    def _start(self, features: Vector, labels: Vector, shape: Any, ratio: float = 1) -> None:
        """Build and test the network, and choose the chunk size and the number of threads.

        Args:
            features: The features of an example batch of `EXAMPLE_SAMPLES` samples.
            labels: The labels of the example batch.
            shape: The shape of the example batch as the module receives it.
            ratio: The length of a real sample divided by the length of an example sample.
        """
        problem = self._problem
        name = problem.model

        def trial(module: Any) -> Forward:
            with blaming("model", name, f"failed on a batch of shape {shape}"):
                return self._forward(module, features, labels, "cpu")

        function = loaded_function(name) if is_reference(name) else None
        key = (problem, function, shape, self._classes)
        is_shared = isinstance(problem, Pretrained)
        network = _networks.get(key) if is_shared else None
        if network is None:
            network = FlatModule(problem, build=self._build, trial=trial, check=self._check)
        if is_shared:
            _networks[key] = network
        self._network = network
        self.draws_randomly = network.draws[True]  # the key True selects training mode
        self.has_half_precision = network.has_half_precision

        self._sample_activations: float = max(network.activations / EXAMPLE_SAMPLES * ratio, 1)
        samples_that_fit = min(_MAX_CHUNK, int(_MAX_ACTIVATIONS / self._sample_activations))
        self._chunk = problem.micro_batch or max(samples_that_fit, self._MIN_CHUNK)

        cores = available_cores() if network.device.type == "cpu" else 1
        # Either many gradients run at once with one thread each, or one gradient uses all cores.
        self.threads = 1 if problem.all_cores else cores
        self._inner_threads = cores if problem.all_cores else 1
        limit_threads = partial(use_torch_threads, self._inner_threads)
        self._pool = fork_safe_pool(self.threads, "torch", limit_threads)

    @abstractmethod
    def _build(self) -> Any:
        """Return a new module."""

    @abstractmethod
    def _forward(self, module: Any, features: Vector, labels: Vector, device: Any) -> Forward:
        """Pass a batch through the module."""

    @abstractmethod
    def _check(self, module: Any, example: Forward) -> Any:
        """Test the module and its forward pass, and raise ConfigError if it cannot be trained.

        The result is stored as `FlatModule.traits`, for use by the subclass.
        """

    def _terms(self, labels: Vector) -> int:
        """The number of terms that the loss of these samples averages over."""
        return len(labels)

    @property
    def dimension(self) -> int:
        return self._network.dimension

    def initial(self, rng: Generator) -> Vector:
        return self._network.initial(int(rng.integers(2**63)))

    def initial_buffers(self) -> Vector:
        return self._network.buffers.initial

    def with_buffers(self, buffers: Vector) -> Self:
        if not len(buffers):
            return self
        objective = copy(self)
        objective._buffers = buffers
        objective._trained = {}
        return objective

    def trained_buffers(self) -> Vector | None:
        """The mean of the subsets' buffers.

        Each subset trains its own copy, so that its gradient does not depend on other subsets.
        """
        if not self._trained:
            return None
        buffers = [self._trained[subset] for subset in sorted(self._trained)]
        return np.asarray(np.mean(buffers, axis=0))

    def gradients(self, model: Vector, subsets: Indices) -> Vector:
        all_samples = [np.arange(size) for size in self.sizes[subsets].tolist()]
        return self.sampled_gradients(model, subsets, all_samples)

    def sampled_gradients(
        self, model: Vector, subsets: Indices, samples: Sequence[Indices]
    ) -> Vector:
        result = np.empty((len(subsets), self.dimension), np.float32)

        def compute(row: int, replica: Replica) -> None:
            subset = int(subsets[row])
            trained = self._trained
            buffers = self._network.buffers
            if trained and subset in trained:
                buffers.write(replica.module, trained[subset])
            self._write_gradient(replica, subset, samples[row], result[row])
            if trained is not None:
                trained[subset] = buffers.read(replica.module)

        self._run_all(compute, len(subsets), model)
        return result

    def loss(self, model: Floats) -> float:
        losses = self._batches(lambda batch: float(batch.loss()), model, self.features, self.labels)
        return self._mean(losses, self.labels)

    def named_arrays(self, model: Floats) -> Arrays:
        """The module's `state_dict()`, including frozen parameters and buffers."""
        with self._evaluating(model) as replica:
            state = replica.module.state_dict()
        tensors = {name: value for name, value in state.items() if torch.is_tensor(value)}
        return {name: to_numpy(tensor.contiguous()) for name, tensor in tensors.items()}

    def export(self, model: Vector, directory: Path) -> bool:
        """Save the transformers or peft submodule that contains all trained parameters, if any."""
        with self._evaluating(model) as replica:
            for submodule in replica.module.modules():
                if not hasattr(submodule, "save_pretrained"):
                    continue
                trained = [tensor for tensor in submodule.parameters() if tensor.requires_grad]
                if len(trained) == len(replica.parameters):
                    save_full_model(submodule, directory)
                    return True
        return False

    def _evaluating(self, model: Vector) -> AbstractContextManager[Replica]:
        """Borrow a replica in evaluation mode that has these parameters."""
        values = self._network.values(model)
        return self._network.replica(values, training=False, buffers=self._buffers)

    def _write_gradient(self, replica: Replica, subset: int, chosen: Indices, row: Vector) -> None:
        """Write the minibatch gradient of a subset to `row`, which has the shape (Q,).

        `chosen` has the indices of the minibatch's samples within the subset.
        """
        if not len(chosen):
            row[:] = 0
            return

        parts = torch.from_numpy(row).split(self._network.lengths)
        # The ratio of subset size to batch size makes the minibatch gradient unbiased.
        scale = float(self.scales[subset]) * int(self.sizes[subset]) / len(chosen)
        terms_per_sample = self._terms_per_sample(subset)
        for chunk in self._chunks(len(chosen), training=True):
            members = self._starts[subset] + chosen[chunk]
            labels = self.labels[members]
            # The key seeds dropout. It uses indices within the subset, because the global indices
            # depend on which other subsets this process has.
            key = np.append(subset, chosen[chunk])
            self._backward(replica, (self.features[members], labels), key)

            # The backward pass differentiated the chunk's mean loss, so turn the mean into a sum.
            factor = scale * self._terms(labels) / terms_per_sample
            is_first_chunk = chunk.start == 0  # then `row` is still uninitialized
            for part, parameter in zip(parts, replica.parameters, strict=True):
                gradient = torch.zeros_like(part) if parameter.grad is None else parameter.grad
                previous_sum = part.new_zeros(()) if is_first_chunk else part
                parameter.grad = None
                torch.add(previous_sum, gradient.flatten().cpu().float(), alpha=factor, out=part)

    def _backward(self, replica: Replica, batch: Batch, key: Indices) -> None:
        """Store the gradient of a batch's mean loss in the `grad` of the replica's parameters."""
        # Use `backward`, because `autograd.grad` skips the layers inside a reentrant checkpoint.
        if self._has_custom_loss or self._network.recomputes:
            # The backward pass may recompute layers and must get the same dropout masks, so it runs
            # inside `_apply`, where the generators are seeded.
            self._apply(lambda result: result.loss().backward(), replica, batch, key)
        else:
            loss = self._apply(lambda result: result.loss(), replica, batch, key)
            loss.backward()

    def _terms_per_sample(self, subset: int) -> float:
        """The mean number of loss terms, such as labelled tokens, of a subset's samples."""
        if subset not in self._cache:
            labels = self.labels[self._members(subset)]
            self._cache[subset] = self._terms(labels) / max(len(labels), 1)
        return float(self._cache[subset])

    def _evaluate_held_out(
        self, model: Vector, keep: Callable[[Forward], T]
    ) -> tuple[dict[str, float], list[T]]:
        """Return the training and the held-out loss, and `keep(batch)` for each held-out batch."""
        features = self.held_out["features"]
        labels = self.held_out["labels"]

        def summarize(batch: Forward) -> tuple[float, T]:
            return float(batch.loss()), keep(batch)

        batches = self._batches(summarize, model, features, labels)
        held_out_loss = self._mean([loss for loss, _ in batches], labels)
        # With federated data, the server's test set also serves as its training data.
        training_loss = held_out_loss if features is self.features else self.loss(model)
        metrics = {"loss": training_loss, HELD_OUT_LOSS: held_out_loss}
        return metrics, [kept for _, kept in batches]

    def _mean(self, batch_means: Sequence[float], labels: Vector) -> float:
        """Compute the mean loss of the samples with these labels from the means of their chunks."""
        terms = [self._terms(labels[chunk]) for chunk in self._chunks(len(labels))]
        total = sum(mean * count for mean, count in zip(batch_means, terms, strict=True))
        return total / sum(terms)

    def _batches(
        self, function: Callable[[Forward], T], model: Vector, features: Vector, labels: Vector
    ) -> list[T]:
        """Split the samples into batches, and apply a function to each forward pass."""
        all_samples = np.arange(len(labels))
        chunks = self._chunks(len(labels))

        def compute(i: int, replica: Replica) -> T:
            members = all_samples[chunks[i]]
            batch = features[members], labels[members]
            return self._apply(function, replica, batch, key=members)

        results = []
        log_interval = math.ceil(_ACTIVATIONS_PER_LOG_LINE / self._sample_activations / self._chunk)
        is_slow = len(chunks) > log_interval
        for i, result in enumerate(self._map(compute, len(chunks), model, training=False)):
            results.append(result)
            is_last = i == len(chunks) - 1
            if is_slow and (i % log_interval == 0 or is_last):
                logger.info("evaluated %d of %d samples", chunks[i].stop, len(labels))
        return results

    def _run_all(self, compute: Callable[[int, Replica], None], count: int, model: Vector) -> None:
        """Run `_map` in training mode, and wait for all calls."""
        for _ in self._map(compute, count, model, training=True):
            pass

    def _map(
        self, compute: Callable[[int, Replica], T], count: int, model: Vector, *, training: bool
    ) -> Iterator[T]:
        """Call `compute(i, replica)` for each i < `count`, on replicas with these parameters."""
        values = self._network.values(model)

        def run(i: int) -> T:
            with self._network.replica(values, training=training, buffers=self._buffers) as replica:
                return compute(i, replica)

        if self._network.device.type != "cpu":
            return map(run, range(count))
        return self._pool().map(run, range(count))

    def _apply(
        self, function: Callable[[Forward], T], replica: Replica, batch: Batch, key: Indices
    ) -> T:
        """Apply a function to a batch's forward pass, with dropout masks that depend on `key`."""
        device = self._network.device
        training = replica.training

        def forward() -> T:
            with torch.set_grad_enabled(training):
                return function(self._forward(replica.module, *batch, device))

        if not self._network.draws[training]:
            return forward()
        # The seed includes the model, so dropout differs between rounds with the same samples.
        entropy = [checksum(replica.parameters), *key.tolist()]
        seed = SeedSequence(entropy).generate_state(1, np.uint64)[0]
        return run_seeded(int(seed), device, forward, self._inner_threads)

    def _chunks(self, count: int, training: bool = False) -> list[slice]:
        """Split a batch of `count` samples into the chunks that get separate forward passes."""
        if self._has_custom_loss or self._needs_whole_batches(training):
            return even_slices(count, limit=max(count, 1))
        return even_slices(count, limit=self._chunk)

    def _needs_whole_batches(self, training: bool) -> bool:
        """Return True if the module needs whole batches, as BatchNorm does in training."""
        if training:
            return self._trains_on_whole_batches or bool(self._network.buffers.names)
        return self._evaluates_whole_batches


def even_slices(count: int, limit: int) -> list[slice]:
    """Split `count` items into the fewest slices of nearly equal length, at most `limit` each."""
    parts = math.ceil(count / limit)
    return [slice(count * i // parts, count * (i + 1) // parts) for i in range(parts)]


def joined(batches: Sequence[Any]) -> Any:
    """Concatenate tensors, or nested tuples and dictionaries of tensors."""
    if len(batches) == 1:
        return batches[0]
    return tree_map(lambda *tensors: torch.cat(tensors), *batches)
