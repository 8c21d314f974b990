"""A plug-in cannot corrupt a run by writing into the arrays that it receives."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import comlad
from comlad.algorithms.compression import Payload
from comlad.errors import ComladError

EXPERIMENT: dict[str, Any] = {
    "rounds": 3,
    "devices": {"count": 7, "byzantine": 2},
    "problem": {"kind": "least-squares", "dimension": 20, "samples": 10},
    "aggregator": {"kind": "median"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 0.01},
}


@dataclass(frozen=True)
class FirstRow:
    def shortfall(self, n: int, f: int) -> None:
        pass

    def __call__(self, vectors: Any, context: Any) -> Any:
        return vectors[0]


@dataclass(frozen=True)
class HalvesRows(FirstRow):
    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        return n, f

    def __call__(self, vectors: Any, context: Any) -> Any:
        vectors /= 2
        return vectors


@dataclass(frozen=True)
class HalvedMedian(FirstRow):
    def __call__(self, vectors: Any, context: Any) -> Any:
        vectors /= 2
        return np.median(vectors, axis=0)


@dataclass(frozen=True)
class NegatesModel:
    def __call__(self, view: Any) -> Any:
        model = view.model
        model *= -1
        return model


@dataclass(frozen=True)
class DropsNegatives:
    def check(self, dimension: int) -> None:
        pass

    def max_bytes(self, dimension: int) -> int:
        return 8 * dimension

    def compress(self, vector: Any, draws: Any) -> Payload:
        vector[vector < 0] = 0
        return Payload(vector, vector.tobytes())

    def read(self, values: bytes, indices: bytes, dimension: int, mask: Any) -> Payload:
        return Payload(np.frombuffer(values), values)


@pytest.mark.parametrize(
    "changes",
    [
        # The attack tries all of its candidates on the same honest rows.
        {"aggregator": HalvedMedian(), "attack": {"kind": "opt-ipm"}},
        {"aggregator.before": [HalvesRows()], "attack": {"kind": "opt-ipm"}},
        # In one process, the attack would negate the server's model.
        {"attack": NegatesModel()},
        # Error feedback would see no error.
        {"compressor": DropsNegatives(), "estimator.kind": "ef14"},
    ],
    ids=["aggregator", "pre-aggregator", "attack", "compressor"],
)
def test_writing_into_an_input_is_an_error(changes: dict[str, Any]) -> None:
    with pytest.raises((ComladError, ValueError), match="read-only"):
        comlad.run(EXPERIMENT, changes, progress=False)


def test_an_aggregator_may_return_one_of_its_rows() -> None:
    vectors = np.arange(6.0).reshape(3, 2)

    aggregate = comlad.aggregate(vectors, FirstRow(), f=0)
    aggregate += 1

    assert aggregate.tolist() == [1, 2]
    assert vectors[0].tolist() == [0, 1]
