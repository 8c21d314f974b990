"""The fingerprint of a host's arithmetic: the digest of a gradient that any host can compute.

Floating-point rounding depends on the CPU and on the builds of numpy and PyTorch. Version numbers
do not reveal whether two hosts round differently, but the problem's own gradient does.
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

from comlad.algorithms.coding import possible_subsets
from comlad.algorithms.optimizers import LocalStep, Optimizer
from comlad.arrays.named_tensors import NamedTensors
from comlad.plugins.copies import fresh_copy, plugins_in
from comlad.problems import FiniteSumObjective, Objective
from comlad.rng import keyed_numbers
from comlad.rounds.stages.local_steps import optimizer_tensors
from comlad.rounds.stages.local_update import LocalUpdate

logger = logging.getLogger(__name__)

# An odd number of coordinates, so that the tail after the full SIMD registers is covered too.
_PROBED_COORDINATES = 1023
# To save memory, a longer model repeats its values.
_MAX_DISTINCT_VALUES = 2**19 - 1
_BLAS_NAMES = {"openblas": "OpenBLAS", "mkl": "MKL", "blis": "BLIS", "flexiblas": "FlexiBLAS"}


@dataclass(frozen=True, slots=True)
class Arithmetic:
    """Describes how a process rounds floating-point operations."""

    fingerprint: bytes = b""  # from `ArithmeticProbe.fingerprint`; empty if unknown
    build: str = ""  # the library versions and CPU type, from `describe_build`


@dataclass(frozen=True, slots=True)
class ArithmeticProbe:
    """Computes a gradient at a fixed model on fixed samples, and two local optimizer steps."""

    local: LocalUpdate

    def subset_for(self, devices: Sequence[int]) -> int:
        """Return a data subset that both the server and the process of these devices have."""
        subsets = possible_subsets(self.local.coding, devices, self.local.device_count)
        return int(subsets[0])

    def fingerprint(self, subset: int) -> bytes:
        """The SHA-256 of the gradient of a subset; empty if the problem cannot compute it."""
        try:
            with np.errstate(all="ignore"):
                gradient = self._gradient(subset)
                optimizer = self.local.settings.optimizer
                if optimizer is not None:
                    gradient = np.append(gradient, _two_steps(optimizer, self.local.objective))
        except Exception:  # a custom problem need not accept every model
            logger.debug("could not compute the arithmetic fingerprint", exc_info=True)
            return b""
        return array_digest(gradient)

    def _gradient(self, subset: int) -> NDArray[np.floating]:
        objective = self.local.objective
        model = _fixed_model(objective)
        subsets = np.array([subset])

        batch_size = self.local.minibatches.size
        if batch_size is not None:
            sampled = cast("FiniteSumObjective", objective)
            first_samples = np.arange(min(batch_size, sampled.sizes[subset]))
            return sampled.sampled_gradients(model, subsets, [first_samples])
        return objective.gradients(model, subsets)


def array_digest(array: NDArray[Any]) -> bytes:
    """The SHA-256 of an array's little-endian values."""
    return sha256(np.ascontiguousarray(array, array.dtype.newbyteorder("<")).data).digest()


def describe_build() -> str:
    """The libraries and CPU type of this process: "numpy 2.4.6 with MKL 2025.3 on x86_64"."""
    text = f"numpy {np.__version__}"
    libraries = [library for library in threadpool_info() if library["user_api"] == "blas"]
    if libraries:
        # Prefer numpy's BLAS, because the wheels of SciPy bundle a second one.
        blas = max(libraries, key=lambda library: "numpy" in library["filepath"])
        name = _BLAS_NAMES.get(blas["internal_api"], blas["internal_api"])
        text += f" with {name}"
        if blas["version"]:
            text += f" {blas['version']}"
        if kernels := blas.get("architecture"):
            text += f" ({kernels})"

    torch = sys.modules.get("torch")  # report PyTorch only if it is already imported
    if torch is not None:
        text += f", PyTorch {torch.__version__} ({torch.backends.cpu.get_cpu_capability()})"
    return f"{text} on {platform.machine()}"


def _fixed_model(objective: Objective) -> NDArray[Any]:
    """A pseudo-random model that is identical on every host.

    x_0 is unsuitable: it is often 0, and products with 0 are exact on every host.
    """
    values = _fixed_numbers(min(objective.dimension, _MAX_DISTINCT_VALUES))
    values -= 0.5
    values /= math.sqrt(objective.dimension)
    return np.resize(values.astype(objective.dtype, copy=False), objective.dimension)


def _two_steps(template: Optimizer, objective: Objective) -> NDArray[Any]:
    """A fixed model after two steps with fixed gradients."""
    optimizer = fresh_copy(template)
    if plugins_in(optimizer):  # it may treat matrices differently from vectors
        tensors = optimizer_tensors(objective)
    else:
        tensors = NamedTensors.of({"model": (_PROBED_COORDINATES,)})

    numbers = _fixed_numbers(3 * _PROBED_COORDINATES).astype(objective.dtype)
    model, *gradients = (np.resize(row, tensors.size) for row in numbers.reshape(3, -1))
    moments = [np.zeros_like(model) for _ in optimizer.moment_names]
    for done, gradient in enumerate(gradients):
        optimizer.step(LocalStep(model, gradient, moments, done, optimizer.learning_rate, tensors))
    return np.concatenate([model, *moments])


def _fixed_numbers(count: int) -> NDArray[np.float64]:
    """Pseudo-random numbers from 0 to 1 that are identical on every host."""
    numbers = keyed_numbers(bytes(16), count)
    numbers >>= np.uint64(11)  # keep 53 of the 64 bits, which float64 represents exactly
    return np.multiply(numbers, 2.0**-53, dtype=np.float64)
