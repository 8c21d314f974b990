"""The interface of gradient codes."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol, runtime_checkable

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

Indices = NDArray[np.intp]


class Coding(Protocol):
    """A configured gradient code: a frozen dataclass whose fields are its parameters.

    There are N devices and N data subsets. A task is a row of the N×N task matrix, which lists the
    subsets that a device computes. All indices start at 0.

    A code may set `coordinate_wise = True` if each coded coordinate depends, bit for bit, only on
    the same coordinate of the gradients. `encode` then receives only the coordinates that are sent.
    """

    def check(self, devices: int) -> None:
        """Raise ConfigError if the code does not exist for N = `devices`."""

    def width(self, dimension: int) -> int:
        """The size of a coded vector for gradients of size Q = `dimension`."""

    def draw(self, devices: int, rng: Generator) -> tuple[Indices, Indices]:
        """Draw a round's tasks T and permutation p, both of shape (N,); device i gets T[i]."""

    def subsets(self, tasks: Indices, permutation: Indices) -> Indices:
        """The d distinct subsets of each of M tasks, shape (M, d)."""

    def encode(
        self, gradients: NDArray[Any], rows: Indices, tasks: Indices, devices: int
    ) -> NDArray[Any]:
        """Compute the coded vectors of M tasks, shape (M, width): a new array, or `gradients`.

        Each coded vector must depend, bit for bit, only on its own task and gradients.

        Args:
            gradients: The gradients of P subsets, float64 or float32, shape (P, Q).
            rows: Each task's rows of `gradients`, in the order of `subsets`; shape (M, d).
            tasks: The index of each task, shape (M,).
            devices: N, the number of devices in the run.
        """


@dataclass(frozen=True, slots=True, eq=False)
class ReceivedVectors:
    """The input of a decoder: the accepted vectors of a round.

    Args:
        vectors: One row per device, shape (n, width); may contain non-finite values.
        devices: The IDs of the n devices, ascending.
        tasks: Their tasks, shape (n,).
        device_count: N; the vectors of the other N − n devices are missing or rejected.
        rng: The random generator of this round, for the decoder's search.
        state: The decoder's state after the previous round; initially empty.
        rounding: A bound on the rounding differences between honest hosts, relative to the largest
            honest vector of the run; see `comlad.problems.rounding_bound`.
    """

    vectors: NDArray[np.float64]
    devices: tuple[int, ...]
    tasks: Indices
    device_count: int
    rng: Generator
    state: Mapping[str, NDArray[np.generic]] = field(default_factory=dict)
    rounding: float = 0.0


@dataclass(frozen=True, slots=True, eq=False)
class DecodingResult:
    """The decoded mean of all gradients, and the devices that deviated.

    Args:
        mean: ∇F/N, the mean of all N gradients, shape (Q,); None if decoding failed.
        suspects: The IDs of the devices whose vectors do not match their tasks.
        state: The decoder's state for the next round.
    """

    mean: NDArray[np.float64] | None
    suspects: tuple[int, ...]
    state: Mapping[str, NDArray[np.generic]]


def coded_dtype(coding: Coding, dtype: np.dtype[Any]) -> np.dtype[Any]:
    """The dtype of coded vectors: the gradients' `dtype`, or float64 if decoding is linear."""
    is_linear = isinstance(coding, DecodableCoding) and coding.requires == "linearity"
    return np.dtype(np.float64) if is_linear else dtype


@runtime_checkable
class DecodableCoding(Protocol):
    """A gradient code from which the server decodes the exact mean despite Byzantine devices."""

    @property
    def on_failure(self) -> Literal["aggregate", "skip"]:
        """The fallback for a round that cannot be decoded: aggregate the vectors, or skip it."""

    @property
    def requires(self) -> Literal["equality", "linearity"]:
        """The property of the coded vectors that the compressor must preserve.

        With "equality", equal vectors must stay equal. With "linearity", all vectors of a round
        must pass through the same linear map.
        """

    def max_byzantine(self, devices: int) -> int:
        """The number of Byzantine devices that the code tolerates if no reply is missing."""

    def decode(self, received: ReceivedVectors) -> DecodingResult:
        """Decode the mean of all gradients."""

    def unbiased_estimates(self, received: ReceivedVectors) -> NDArray[np.float64]:
        """An unbiased estimate of the mean gradient from each vector, shape (n, Q)."""
