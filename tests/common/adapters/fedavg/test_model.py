"""The arrays of replies as Flower serializes them, without Flower."""

from io import BytesIO
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises

from comlad.adapters.fedavg import GlobalModel, read_array
from comlad.errors import MessageError, RoundError

MODEL = {
    "weight": np.arange(6, dtype=np.float32).reshape(2, 3),
    "batches": np.array(7),
    "bias": np.array([0.5, -0.5], np.float16),
}


def saved(array: NDArray[Any], stype: str = "numpy.ndarray") -> SimpleNamespace:
    """The array as Flower serializes it."""
    np.save(file := BytesIO(), array, allow_pickle=True)
    return SimpleNamespace(stype=stype, data=file.getvalue())


def read(arrays: dict[str, Any]) -> tuple[NDArray[Any], NDArray[np.int64]]:
    trained = GlobalModel(MODEL).read(
        {name: read_array(name, each) for name, each in arrays.items()}
    )
    return trained.update, trained.buffers["batches"]


def test_the_tensors_locate_each_parameter_in_an_update() -> None:
    model = GlobalModel(MODEL)
    update = model.read(MODEL | {"bias": MODEL["bias"] - 1}).update

    parts = model.tensors().split(update)

    assert {name: part.tolist() for name, part in parts.items()} == {
        "weight": [0] * 6,
        "bias": [-1, -1],
    }


@pytest.mark.parametrize("order", ["C", "F"])
def test_reads_the_change_of_floats_and_the_integers(order: Any) -> None:
    trained = {name: np.asarray(array + 1, order=order) for name, array in MODEL.items()}

    update, integers = read({name: saved(trained[name]) for name in reversed(trained)})

    assert update.dtype == np.float32
    assert update.tolist() == [1] * 8
    assert integers.tolist() == 8


def test_accepts_other_widths_of_floats() -> None:
    arrays = {name: saved(array) for name, array in MODEL.items()}

    update, _ = read({**arrays, "weight": saved(MODEL["weight"].astype(">f8") + 0.25)})

    assert update.tolist() == [0.25] * 6 + [0, 0]


HUGE = saved(np.zeros((2, 3), np.float32))
HUGE.data = HUGE.data.replace(b"(2, 3), }" + b" " * 12, b"(99999999999, 3), }  ")


@pytest.mark.parametrize(
    ("changes", "code", "named"),
    [
        ({"weight": None}, "missing", "'weight'"),
        ({"extra\n": saved(np.zeros(1))}, "unknown-name", r"'extra\n'"),
        ({"weight": saved(np.zeros((3, 2)))}, "wrong-size", "(3, 2)"),
        ({"weight": HUGE}, "invalid-value", "(99999999999, 3)"),
        ({"weight": saved(np.zeros((2, 3), int))}, "wrong-type", "int64"),
        ({"weight": saved(np.full((2, 3), None))}, "invalid-value", "object"),
        ({"batches": saved(np.array(7.5))}, "wrong-type", "float64"),
        ({"weight": saved(np.full((2, 3), np.nan))}, "not-finite", "'weight'"),
        ({"bias": saved(np.array([0, 1e300]))}, "not-finite", "'bias'"),
        ({"bias": saved(np.zeros(2), "pickle")}, "wrong-type", "'pickle'"),
        ({"bias": SimpleNamespace(stype="numpy.ndarray", data=b"")}, "invalid-value", ".npy"),
        (
            {"bias": SimpleNamespace(stype="numpy.ndarray", data=saved(np.zeros(2)).data[:-1])},
            *("invalid-value", "15 bytes"),
        ),
    ],
)
def test_rejects_malformed_arrays(changes: dict[str, Any], code: Any, named: str) -> None:
    arrays = {name: saved(array) for name, array in MODEL.items()} | changes

    with raises(code, error=MessageError) as caught:
        read({name: array for name, array in arrays.items() if array is not None})

    assert named in str(caught.value)


def test_adds_the_aggregate_and_takes_the_median_of_integers() -> None:
    buffers = [{"batches": np.array(count)} for count in (9, 2**60, 8)]

    updated = GlobalModel(MODEL).updated(np.ones(8), buffers, np.ones(3, np.int64))

    assert {name: array.dtype for name, array in updated.items()} == {
        name: array.dtype for name, array in MODEL.items()
    }
    assert updated["weight"].tolist() == (MODEL["weight"] + 1).tolist()
    assert updated["bias"].tolist() == [1.5, 0.5]
    assert updated["batches"].tolist() == 9


def test_refuses_an_update_that_overflows() -> None:
    with raises("not-finite", error=RoundError):
        GlobalModel(MODEL).updated(np.full(8, 1e5), [MODEL], np.ones(1, np.int64))


@pytest.mark.parametrize(
    ("array", "code"), [(np.array(["text"]), "wrong-type"), (np.array([1]), "missing")]
)
def test_needs_a_model_of_floats(array: NDArray[Any], code: Any) -> None:
    with raises(code):
        GlobalModel({"0": array})
