"""Gradients and metrics of a neural network, spread over all cores.

Each gradient is computed by one thread with a copy of the module of its own, and with one thread
inside PyTorch. So its bits do not depend on the number of cores, nor on what is computed beside it.
With `all_cores` it is the other way round: one gradient at a time, by all threads of PyTorch.
"""

import logging
import math
from abc import abstractmethod
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Generic, Literal, TypeVar
from weakref import WeakValueDictionary

import numpy as np
import torch
from numpy.random import Generator, SeedSequence
from numpy.typing import NDArray

from comlad.config import invalid, is_reference, loaded_function
from comlad.datasets import Arrays, Data
from comlad.errors import ConfigError
from comlad.problems._linear_models import check_samples, subset_scales
from comlad.problems._pretrained import Pretrained
from comlad.problems._protocol import Objective, Vector
from comlad.problems._pytorch.huggingface import savable_part, save_whole
from comlad.problems._pytorch.network import (
    Forward,
    Network,
    Replica,
    checksum,
    draw,
    first_line,
)
from comlad.problems._torch import NeuralNetwork
from comlad.process.cores import available_cores
from comlad.process.threads import lasting_pool, use_torch_threads

T = TypeVar("T")
P = TypeVar("P", bound=NeuralNetwork)

logger = logging.getLogger("comlad.evaluation")  # `comlad run` shows it with its progress

# The most samples that are computed at a time, and the most outputs of all layers for them.
_MAX_CHUNK, _MAX_ACTIVATIONS = 128, 2**26
# An evaluation logs its progress after so many outputs of layers: about half a minute of a core.
_LOG_EVERY = 2**30

# A process has several objectives of one problem, for other samples; they share a pretrained model.
_networks: WeakValueDictionary[Hashable, Network] = WeakValueDictionary()


class TorchObjective(Objective, Generic[P]):
    """f_k(x) = s_k Σ_{D_k} loss; x has the trained parameters of a module.

    A subclass builds the module, passes samples through it, and calls `_start` once it can.

    Args:
        data: The samples in subsets.
        problem: The keys.
    """

    dtype = np.dtype(np.float32)
    evaluation_every = 10
    evaluation_samples: int | Literal["all"] = 5000
    _MIN_CHUNK = 1

    def __init__(self, data: Data, problem: P) -> None:
        try:
            features, labels, sizes = (data.train[x] for x in ("features", "labels", "sizes"))
        except KeyError as missing:
            raise ConfigError(f"a neural network without an array {missing}") from missing
        flat = features.reshape(*features.shape[:1], math.prod(features.shape[1:]))
        check_samples(flat, np.empty(labels.shape[:1], bool), sizes)
        self.features: NDArray[Any] = features
        self.labels: NDArray[Any] = labels
        self.sizes = sizes.astype(np.intp)
        self.scales = subset_scales(self.sizes, data.train.get("scales"))
        self.held_out, self._problem = data.held_out, problem
        self._starts = np.cumsum(self.sizes) - self.sizes
        self._classes: int | None = None

    def _start(self, features: NDArray[Any], labels: NDArray[Any], longer: float = 1) -> None:
        """Make the network, and try it on two samples; real ones are so many times `longer`."""
        problem, name, shape = self._problem, self._problem.model, self._batch_shape(features)

        def trial(module: Any) -> Forward:
            try:
                return self._forward(module, features, labels, "cpu")
            except Exception as error:
                requirement = f"must accept a batch of shape {shape} ({first_line(error)})"
                raise invalid("model", name, requirement) from error

        key = problem, is_reference(name) and loaded_function(name), shape, self._classes
        if not isinstance(problem, Pretrained):
            network = Network(problem, self._build, trial, self._check)
        else:
            network = _networks.get(key) or Network(problem, self._build, trial, self._check)
            _networks[key] = network
        self._network, self._activations = network, max(network.activations / 2 * longer, 1)
        fitting = min(_MAX_CHUNK, int(_MAX_ACTIVATIONS / self._activations))
        self._chunk = problem.micro_batch or max(fitting, self._MIN_CHUNK)
        self.draws_randomly, self.has_short_floats = network.draws[True], network.has_short_floats
        cores = available_cores() if network.device.type == "cpu" else 1
        self.threads, self._inner_threads = (1, cores) if problem.all_cores else (cores, 1)
        self._pool = lasting_pool(
            self.threads, "torch", partial(use_torch_threads, self._inner_threads)
        )

    @abstractmethod
    def _build(self) -> Any:
        """A new module."""

    @abstractmethod
    def _forward(
        self, module: Any, features: NDArray[Any], labels: NDArray[Any], device: Any
    ) -> Forward:
        """Pass a batch through the module."""

    @abstractmethod
    def _check(self, module: Any, example: Forward) -> Any:
        """Raise ConfigError unless the module can be trained; returns `Network.traits`."""

    def _batch_shape(self, features: NDArray[Any]) -> tuple[int, ...]:
        return features.shape

    def _terms(self, labels: NDArray[Any]) -> int:
        """The number of terms of which the loss of these samples is the mean."""
        return len(labels)

    @property
    def dimension(self) -> int:
        return self._network.dimension

    def initial(self, rng: Generator) -> Vector:
        return self._network.initial(int(rng.integers(2**63)))

    def gradients(self, model: Vector, subsets: NDArray[np.intp]) -> NDArray[np.float32]:
        everything = [np.arange(size) for size in self.sizes[subsets].tolist()]
        return self.sampled_gradients(model, subsets, everything)

    def sampled_gradients(
        self, model: Vector, subsets: NDArray[np.intp], samples: Sequence[NDArray[np.intp]]
    ) -> NDArray[np.float32]:
        result = np.empty((len(subsets), self.dimension), np.float32)

        def compute(row: int, replica: Replica) -> None:
            self._write_gradient(replica, int(subsets[row]), samples[row], result[row])

        list(self._map(compute, len(subsets), model, training=True))
        return result

    def loss(self, model: NDArray[np.float64]) -> float:
        losses = self._batches(lambda batch: float(batch.loss()), model, self.features, self.labels)
        return self._mean(losses, self.labels)

    def named_arrays(self, model: NDArray[np.float64]) -> Arrays:
        """The module's `state_dict()` with these parameters."""
        return self._network.state(model)

    def export(self, model: Vector, directory: Path) -> bool:
        with self._network.replica(self._network.values(model), training=False) as replica:
            if (part := savable_part(replica.module)) is not None:
                save_whole(part, directory)
        return part is not None

    @cached_property
    def _terms_per_sample(self) -> list[float]:
        return [self._terms(x) / max(len(x), 1) for x in np.split(self.labels, self._starts[1:])]

    def _write_gradient(
        self, replica: Replica, subset: int, chosen: NDArray[np.intp], row: NDArray[np.float32]
    ) -> None:
        """Write the estimate of f_k's gradient from the chosen samples to `row`."""
        if not len(chosen):
            row[:] = 0
        parts = torch.from_numpy(row).split(self._network.lengths)
        scale = float(self.scales[subset]) * int(self.sizes[subset]) / max(len(chosen), 1)
        for chunk in self._chunks(len(chosen)):
            members = self._starts[subset] + chosen[chunk]
            loss = self._apply(
                lambda batch: batch.loss(),
                replica,
                self.features,
                self.labels,
                members,
                subset=subset,
            )
            gradients = torch.autograd.grad(loss, replica.parameters, materialize_grads=True)
            factor = scale * self._terms(self.labels[members]) / self._terms_per_sample[subset]
            for part, gradient in zip(parts, gradients, strict=True):
                before = part if chunk.start else part.new_zeros(())
                torch.add(before, gradient.flatten().cpu().float(), alpha=factor, out=part)

    def _test(
        self, model: Vector, keep: Callable[[Forward], T] | None = None
    ) -> tuple[float, dict[str, float], list[T]]:
        """The training loss; the held-out loss and own metrics; `keep` of each held-out batch."""

        def measure(batch: Forward) -> tuple[dict[str, float], list[T]]:
            own = self._problem.own_metrics(batch.outputs, batch.targets)
            return {"loss": float(batch.loss()), **own}, [keep(batch)] if keep else []

        features, labels = self.held_out["features"], self.held_out["labels"]
        batches = self._batches(measure, model, features, labels)
        means = {name: self._mean([x[name] for x, _ in batches], labels) for name in batches[0][0]}
        loss = means["loss"] if features is self.features else self.loss(model)
        return loss, means, [each for _, kept in batches for each in kept]

    def _mean(self, of_batches: Sequence[float], labels: NDArray[Any]) -> float:
        terms = [self._terms(labels[chunk]) for chunk in self._chunks(len(labels))]
        return sum(x * count for x, count in zip(of_batches, terms, strict=True)) / sum(terms)

    def _batches(
        self,
        function: Callable[[Forward], T],
        model: Vector,
        features: NDArray[Any],
        labels: NDArray[Any],
    ) -> list[T]:
        """Apply a function to batches of all samples."""
        everything, chunks = np.arange(len(labels)), self._chunks(len(labels))

        def compute(i: int, replica: Replica) -> T:
            return self._apply(function, replica, features, labels, everything[chunks[i]])

        results, every = [], math.ceil(_LOG_EVERY / self._activations / self._chunk)
        for i, result in enumerate(self._map(compute, len(chunks), model, training=False)):
            results.append(result)
            if len(chunks) > every and (i % every == 0 or i == len(chunks) - 1):
                logger.info("evaluated %d of %d samples", chunks[i].stop, len(labels))
        return results

    def _map(
        self, compute: Callable[[int, Replica], T], count: int, model: Vector, *, training: bool
    ) -> Iterator[T]:
        """`compute(i, replica)` for i < `count`, with modules that have the model's parameters."""
        values = self._network.values(model)

        def run(i: int) -> T:
            with self._network.replica(values, training=training) as replica:
                return compute(i, replica)

        if self._network.device.type != "cpu":
            return map(run, range(count))
        return self._pool().map(run, range(count))

    def _apply(
        self,
        function: Callable[[Forward], T],
        replica: Replica,
        features: NDArray[Any],
        labels: NDArray[Any],
        members: NDArray[np.intp],
        *,
        subset: int | None = None,
    ) -> T:
        """Apply a function to a batch of some samples, all of one subset if it is given."""
        device, training = self._network.device, replica.training
        batch = features[members], labels[members]

        def forward() -> T:
            with torch.set_grad_enabled(training):
                return function(self._forward(replica.module, *batch, device))

        if not self._network.draws[training]:
            return forward()
        # With the model in the seed, dropout differs between rounds with the same samples. These
        # count from the start of their subset, since a device may not have the subsets before it.
        if subset is not None:
            members = np.append(subset, members - self._starts[subset])
        seed = SeedSequence([checksum(replica.parameters), *members.tolist()])
        return draw(int(seed.generate_state(1, np.uint64)[0]), device, forward, self._inner_threads)

    def _chunks(self, count: int) -> list[slice]:
        """Slices of about the same length, which bound the memory for activations."""
        chunks = math.ceil(count / self._chunk)
        return [slice(count * i // chunks, count * (i + 1) // chunks) for i in range(chunks)]
