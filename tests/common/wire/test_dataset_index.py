"""The index of a dataset. A device validates it, because its server may be hostile."""

import json
from dataclasses import astuple
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.errors import MessageError
from comlad.problems import Arrays
from comlad.problems.datasets import CopyFormat, Scales
from comlad.wire.arrays import DatasetDigest, decode_dataset
from comlad.wire.dataset_index import DatasetIndex, decode_index, encode_index, encode_samples

DIGEST = {"size": 1, "sha256": "00" * 32}
SAMPLES: Arrays = {"features": np.array([[0.5], [1.5]]), "labels": np.array([0, 1])}


def description(**changes: Any) -> dict[str, Any]:
    table = {"samples": DIGEST, "all_samples": None, "label": "y", "owner": None, "classes": None}
    text = json.dumps(table | changes)
    return {"description": np.frombuffer(text.encode(), np.uint8)}


INDEX = description() | {"rows": np.array([9, 4, 9])}


def listed(arrays: Arrays) -> dict[str, Any]:
    return {name: array.tolist() for name, array in arrays.items()}


def sent(index: DatasetIndex) -> DatasetIndex:
    encoded = encode_index(index)
    return decode_index(decode_dataset(b"".join(encoded.pieces), encoded.digest().sha256))


# Six samples, of which a dataset has three. The last one occurs twice.
SOURCE: Arrays = {"features": np.arange(12.0).reshape(6, 2), "labels": np.arange(6) % 4}
ROWS = np.array([5, 0, 5, 2])
DATASET: Arrays = {name: array[ROWS] for name, array in SOURCE.items()}
PLAIN = CopyFormat("y", owner=None, classes=None, scales=None, label_scale=None)


def index_of_dataset() -> DatasetIndex:
    digest = encode_samples(DATASET, ROWS).digest()
    return sent(DatasetIndex(ROWS, {"sizes": np.array([3, 1])}, digest, None, PLAIN))


def test_rebuilds_a_dataset_from_its_source() -> None:
    index = index_of_dataset()

    samples = index.select(SOURCE)

    assert samples is not None
    assert samples["labels"].tolist() == [0, 2, 1]  # those of the rows 0, 2 and 5
    built = index.build(samples, max_bytes=1000)
    assert listed(built) == listed(DATASET) | {"sizes": [3, 1]}
    assert not any(array.flags.writeable for array in built.values())
    assert index.all_samples is None
    assert astuple(index.copy_format) == astuple(PLAIN)


@pytest.mark.parametrize(
    "source",
    [
        {**SOURCE, "labels": np.arange(6)},
        {**SOURCE, "labels": SOURCE["labels"][:5]},
        {**SOURCE, "features": SOURCE["features"][:5]},
        {**SOURCE, "labels": np.array(1)},
        {"features": SOURCE["features"]},
    ],
    ids=["a different label", "few labels", "few features", "a scalar", "no labels"],
)
def test_selects_nothing_from_a_different_source(source: Arrays) -> None:
    assert index_of_dataset().select(source) is None


@pytest.mark.parametrize("dataset", [DATASET, {}])
def test_the_rows_must_fit_the_samples(dataset: Arrays) -> None:
    with raises("invalid-value", "index", MessageError):
        encode_samples(dataset, ROWS[:1])


def test_has_the_format_of_a_local_copy() -> None:
    scales = Scales(np.array([1.0, 2, 3]), np.array([4.0, 5, 6]))
    copy_format = CopyFormat(
        "y", "site", ("no", "yes"), scales, Scales(np.array([7.0]), np.array([8.0]))
    )
    digests = DatasetDigest(1, b"a" * 32), DatasetDigest(2, b"b" * 32)

    index = sent(DatasetIndex(ROWS, {}, *digests, copy_format))

    found = index.copy_format
    assert (index.samples, index.all_samples) == digests
    assert (found.label, found.owner) == ("y", "site")
    assert found.classes == ("no", "yes")
    assert np.array(found.scales).tolist() == [[1, 2, 3], [4, 5, 6]]
    assert np.array(found.label_scale).tolist() == [[7], [8]]


def test_repeats_samples_only_within_the_memory_limit() -> None:
    index = decode_index(INDEX)

    # Each of the three samples has 16 bytes.
    assert index.build(SAMPLES, max_bytes=48)["labels"].tolist() == [1, 0, 1]
    with raises("wrong-size", "shape", MessageError):
        index.build(SAMPLES, max_bytes=47)


@pytest.mark.parametrize(
    "changes",
    [
        {"feature_scales": np.zeros((2, 1), np.float32)},
        {"label_scale": np.zeros((3, 1))},
        description(samples=DIGEST | {"size": 0}),
        description(samples=DIGEST | {"size": 1.0}),
        description(samples=DIGEST | {"sha256": "00" * 31}),
        description(owner=1),
        {"feature_scales": np.zeros(2)},
        {"description": np.frombuffer(b"[" * 10**5, np.uint8)},
        description(samples=None),
        description(samples=DIGEST | {"size": "/../../secret"}),
        description(all_samples=DIGEST | {"sha256": "../secret"}),
        description(label=None),
        description(classes=10**9),
    ],
)
def test_rejects_a_malformed_index(changes: dict[str, Any]) -> None:
    with raises("invalid-value", "index", MessageError):
        decode_index(INDEX | changes)


def test_rejects_an_index_with_more_rows_than_samples() -> None:
    index = decode_index(INDEX | {"rows": np.arange(3)})

    with raises("invalid-value", "index", MessageError):
        index.build(SAMPLES, max_bytes=1000)


@pytest.mark.parametrize("rows", [np.array([0, -1]), np.zeros(2), np.array([[0, 1]]), np.arange(0)])
def test_rejects_rows_that_are_not_positions(rows: Any) -> None:
    with pytest.raises(MessageError, match="rows must be a list of non-negative integers"):
        decode_index(INDEX | {"rows": rows})
