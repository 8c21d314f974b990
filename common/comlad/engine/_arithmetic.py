"""The fingerprint of a host's arithmetic: the bits of one gradient that any host can compute.

The last bits of a gradient depend on the CPU type and on the builds of numpy and PyTorch. Names and
versions do not tell whether two hosts differ in them; the problem's own gradient does.
"""

import logging
import math
import platform
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_info

from comlad.coding import Coding, possible_subsets
from comlad.config import has_shortcut
from comlad.datasets import described_encoding, evaluation_data, is_on_devices
from comlad.problems import Arrays, FiniteSumObjective, Objective, PartialObjective, Problem
from comlad.rng import keyed_numbers
from comlad.steps import Optimizer

logger = logging.getLogger(__name__)

# The number of samples that are made up if devices have their own.
_SAMPLES = 16
# Coordinates; the rest after whole SIMD registers is computed by other code.
_STEPPED = 1023
# To save memory, a longer model repeats its numbers, and a part of its gradient does if possible.
_LONG = 2**19 - 1
_BLAS_NAMES = {"openblas": "OpenBLAS", "mkl": "MKL", "blis": "BLIS", "flexiblas": "FlexiBLAS"}


@dataclass(frozen=True, slots=True)
class Arithmetic:
    """The arithmetic of a process.

    Args:
        fingerprint: From `ArithmeticProbe.fingerprint`; empty if it is unknown.
        build: From `describe_build`, for people to read.
    """

    fingerprint: bytes = b""
    build: str = ""


@dataclass(frozen=True, slots=True)
class ArithmeticProbe:
    """Computes a gradient at a fixed model on fixed samples, as a device does in a round.

    Args:
        problem: The problem of the run.
        objective: Its objective in this process.
        coding: The gradient code.
        device_count: N.
        batch: b, the size of a minibatch; None: all samples.
        optimizer: That of [local]; two of its steps enter the fingerprint, too.
    """

    problem: Problem
    objective: Objective
    coding: Coding
    device_count: int
    batch: int | None
    optimizer: Optimizer | None = None

    def subset_for(self, devices: Sequence[int]) -> int:
        """A subset that both the server and the process of these devices have."""
        if is_on_devices(self.problem):
            return 0
        return int(possible_subsets(self.coding, devices, self.device_count)[0])

    def fingerprint(self, subset: int) -> bytes:
        """The SHA-256 of the gradient of a subset; empty if the problem cannot compute it.

        Samples that devices have of their own never enter it: others are made up.
        """
        try:
            with np.errstate(all="ignore"):
                gradient = self._gradient(subset)
                if self.optimizer is not None:
                    gradient = np.append(gradient, _two_steps(self.optimizer, gradient.dtype))
        except Exception:  # a plug-in or a network need not accept every model
            logger.debug("no fingerprint of the arithmetic", exc_info=True)
            return b""
        return array_digest(gradient)

    def _gradient(self, subset: int) -> NDArray[np.floating]:
        problem, objective, subsets = self.problem, self.objective, np.array([subset])
        if is_on_devices(problem):
            encoding = described_encoding(problem)
            samples = _made_up(evaluation_data(problem, encoding, {}, 1).train)
            objective = self.problem.objective(evaluation_data(problem, encoding, samples, 1))
        # Not x_0, which is often 0, so that products with it are exact on every host.
        model = _fixed_numbers(min(objective.dimension, _LONG))
        model -= 0.5
        model /= math.sqrt(objective.dimension)
        rounded = np.resize(model.astype(objective.dtype, copy=False), objective.dimension)
        if self.batch is None:
            if len(rounded) > _LONG and has_shortcut(type(objective), "gradients", "gradients_at"):
                partial = cast("PartialObjective", objective)
                return partial.gradients_at(rounded, subsets, np.arange(_STEPPED))
            return objective.gradients(rounded, subsets)
        sampled = cast("FiniteSumObjective", objective)
        first = np.arange(min(self.batch, sampled.sizes[subset]))
        return sampled.sampled_gradients(rounded, subsets, [first])


def array_digest(array: NDArray[Any]) -> bytes:
    """The SHA-256 of an array's numbers, little-endian."""
    return sha256(np.ascontiguousarray(array, array.dtype.newbyteorder("<")).data).digest()


def describe_build() -> str:
    """The libraries and CPU type of this process: "numpy 2.4.6 with MKL 2025.3 on x86_64"."""
    text = f"numpy {np.__version__}"
    libraries = [each for each in threadpool_info() if each["user_api"] == "blas"]
    if libraries:
        # The wheels of SciPy have a BLAS of their own.
        blas = max(libraries, key=lambda each: "numpy" in each["filepath"])
        name = _BLAS_NAMES.get(blas["internal_api"], blas["internal_api"])
        text += f" with {name} {blas['version'] or ''}".rstrip()
        if kernels := blas.get("architecture"):
            text += f" ({kernels})"
    if (torch := sys.modules.get("torch")) is not None:
        text += f", PyTorch {torch.__version__} ({torch.backends.cpu.get_cpu_capability()})"
    return f"{text} on {platform.machine()}"


def _two_steps(optimizer: Optimizer, dtype: np.dtype[Any]) -> NDArray[Any]:
    """A fixed model after two steps with fixed gradients."""
    model, *gradients = _fixed_numbers(3 * _STEPPED).astype(dtype).reshape(3, -1)
    moments = [np.zeros_like(model) for _ in optimizer.moment_names]
    for done, gradient in enumerate(gradients):
        optimizer.step(model, gradient, moments, done)
    return np.concatenate([model, *moments])


def _made_up(example: Arrays) -> Arrays:
    """Fixed samples with the shape and the label of one example."""
    if example["features"].dtype == np.int64:  # any token has an embedding that looks random
        return {name: example[name] for name in ("features", "labels")}
    shape = _SAMPLES, *example["features"].shape[1:]
    return {
        "features": _fixed_numbers(math.prod(shape)).reshape(shape),
        "labels": example["labels"].repeat(_SAMPLES, axis=0),
    }


def _fixed_numbers(count: int) -> NDArray[np.float64]:
    """Numbers from 0 to 1 that look random, and have the same bits on every host."""
    numbers = keyed_numbers(bytes(16), count)
    numbers >>= np.uint64(11)
    return np.multiply(numbers, 2.0**-53, dtype=np.float64)
