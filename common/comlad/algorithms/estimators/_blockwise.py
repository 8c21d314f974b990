"""Apply an estimator's device-side methods to lazy vectors, one block at a time.

The results have the same bits as those of the methods on whole arrays.
"""

from collections.abc import Callable
from functools import partial

from comlad.algorithms.estimators._interface import (
    Estimator,
    EstimatorCapabilities,
    StateVectors,
    Vector,
)
from comlad.arrays.lazy import LazyVector


def supports_blocks(estimator: Estimator) -> bool:
    """Return True if the device-side methods of the estimator may be called on blocks."""
    return EstimatorCapabilities.of(estimator).blockwise


def lazy_start_model(estimator: Estimator, model: Vector, state: StateVectors) -> LazyVector:
    """The result of `start_model`. It is computed at once unless the estimator supports blocks."""
    if not supports_blocks(estimator):
        return LazyVector.of(estimator.start_model(model, state))
    state_at = _block_reader(state, len(model))

    def compute(block: slice) -> Vector:
        return estimator.start_model(model[block], state_at(block))

    return LazyVector(len(model), model.dtype, compute)


def lazy_residual(estimator: Estimator, target: LazyVector, state: StateVectors) -> LazyVector:
    """The vector that `residual` returns, for an estimator that supports blocks."""
    state_at = _block_reader(state, len(target))

    def compute(block: slice) -> Vector:
        residual, _ = estimator.residual(target[block], state_at(block))
        return residual

    return LazyVector(len(target), target.dtype, compute)


def lazy_commit(
    estimator: Estimator, residual: LazyVector, decoded: LazyVector, state: StateVectors
) -> dict[str, LazyVector]:
    """The estimator's vectors in the result of `commit`, for an estimator that supports blocks."""
    state_at = _block_reader(state, len(residual))

    def commit(block: slice) -> StateVectors:
        return estimator.commit(residual[block], decoded[block], state_at(block))

    def compute(name: str, block: slice) -> Vector:
        return commit(block)[name]

    empty_state = commit(slice(0, 0))  # shows the names and the types
    return {
        name: LazyVector(len(residual), empty.dtype, partial(compute, name))
        for name, empty in empty_state.items()
    }


def _block_reader(state: StateVectors, length: int) -> Callable[[slice], StateVectors]:
    """A function that returns a block of each model-sized vector. It omits a script's snapshots."""
    vectors = {
        name: LazyVector.of(vector)
        for name, vector in state.items()
        if vector.dtype.kind == "f" and vector.shape == (length,)
    }
    return lambda block: {name: vector[block] for name, vector in vectors.items()}
