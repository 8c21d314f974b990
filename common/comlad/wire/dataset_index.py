"""The index of a dataset, with which a device builds the dataset from samples that it already has.

A dataset's bytes depend on the seed, the split and zlib. The digests in its index do not: they
cover the uncompressed samples in the order of their source. No digest covers a held-out sample.
"""

import json
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.arrays.memory import read_only
from comlad.errors import MessageError
from comlad.problems import Arrays
from comlad.problems.datasets import CopyFormat, Scales
from comlad.wire.arrays import (
    DatasetDigest,
    EncodedDataset,
    check_memory,
    encode_arrays,
    encode_dataset,
)

SAMPLE_ARRAYS = ("features", "labels")
_OTHER_PREFIX = "dataset/"
_SHA256_BYTES = 32


@dataclass(frozen=True, slots=True, eq=False)
class DatasetIndex:
    """A dataset of m samples, in which row numbers replace the samples.

    Attributes:
        rows: The row of each sample in the data source, shape (m,). Rows may repeat.
        other_arrays: The dataset's arrays other than `SAMPLE_ARRAYS`, such as `sizes`.
        samples: The digest of `encode_samples` for this dataset.
        all_samples: The same digest for the data of all devices. It is None if that data skips rows
            of the source, or if this dataset has all subsets.
        copy_format: The settings for reading the data source.
    """

    rows: NDArray[np.int64]
    other_arrays: Arrays
    samples: DatasetDigest
    all_samples: DatasetDigest | None
    copy_format: CopyFormat

    def select(self, source: Arrays) -> Arrays | None:
        """Pick the distinct samples from all rows of a source; None unless they match `samples`."""
        distinct_rows = np.unique(self.rows)
        if distinct_rows[-1] >= _sample_count(source):
            return None
        samples = _take(source, distinct_rows)
        return samples if encode_arrays(samples).digest() == self.samples else None

    def build(self, samples: Arrays, max_bytes: float) -> Arrays:
        """Build the dataset from its distinct samples, which are in the order of their source.

        Raises:
            MessageError: The rows do not fit the samples, or need more than `max_bytes` of memory.
        """
        distinct_rows, positions = np.unique(self.rows, return_inverse=True)
        _check_row_count(distinct_rows, samples)

        size = len(positions) * sum(samples[name][:1].nbytes for name in SAMPLE_ARRAYS)
        check_memory(size, max_bytes)
        return {**self.other_arrays, **_take(samples, positions)}


def encode_samples(dataset: Arrays, rows: NDArray[np.int64]) -> EncodedDataset:
    """Serialize a dataset's distinct samples in the order of their source, uncompressed.

    Raises:
        MessageError: `rows` does not have one entry for each sample.
    """
    _check_row_count(rows, dataset)
    _, first_positions = np.unique(rows, return_index=True)
    return encode_arrays(_take(dataset, first_positions))


def encode_index(index: DatasetIndex) -> EncodedDataset:
    """Serialize an index in the format of a dataset."""
    copy_format = index.copy_format
    description = {
        "samples": _digest_table(index.samples),
        "all_samples": None if index.all_samples is None else _digest_table(index.all_samples),
        "label": copy_format.label,
        "owner": copy_format.owner,
        "classes": copy_format.classes,
    }

    arrays = {_OTHER_PREFIX + name: array for name, array in index.other_arrays.items()}
    arrays["rows"] = index.rows
    arrays["description"] = np.frombuffer(json.dumps(description).encode(), np.uint8)
    if copy_format.scales is not None:
        arrays["feature_scales"] = np.stack(copy_format.scales)
    if copy_format.label_scale is not None:
        arrays["label_scale"] = np.stack(copy_format.label_scale)
    return encode_dataset(arrays)


def decode_index(arrays: Arrays) -> DatasetIndex:
    """Validate the arrays of a downloaded index; raises MessageError if they are malformed."""
    other_arrays = {
        name.removeprefix(_OTHER_PREFIX): array
        for name, array in arrays.items()
        if name.startswith(_OTHER_PREFIX)
    }
    try:
        description = json.loads(arrays["description"].tobytes())
        all_samples = description["all_samples"]
        return DatasetIndex(
            rows=_checked_rows(arrays["rows"]),
            other_arrays=other_arrays,
            samples=_decode_digest(description["samples"]),
            all_samples=None if all_samples is None else _decode_digest(all_samples),
            copy_format=_decode_format(description, arrays),
        )
    except (KeyError, TypeError, ValueError, RecursionError) as error:
        raise _malformed(f"{type(error).__name__}: {error}") from error


def _checked_rows(rows: NDArray[Any]) -> NDArray[np.int64]:
    if rows.dtype != np.int64 or rows.ndim != 1 or not rows.size or rows.min() < 0:
        raise _malformed("rows must be a list of non-negative integers")
    return rows


def _digest_table(digest: DatasetDigest) -> dict[str, Any]:
    return {"size": digest.size, "sha256": digest.sha256.hex()}


def _decode_digest(table: dict[str, Any]) -> DatasetDigest:
    # Both values become part of a file name in the cache.
    size = table["size"]
    sha256 = bytes.fromhex(table["sha256"])
    if type(size) is not int or size <= 0 or len(sha256) != _SHA256_BYTES:
        raise _malformed("a digest must have a positive size and a SHA-256")
    return DatasetDigest(size, sha256)


def _decode_format(description: dict[str, Any], arrays: Arrays) -> CopyFormat:
    owner = description["owner"]
    classes = description["classes"]
    return CopyFormat(
        label=_checked_name(description["label"]),
        owner=None if owner is None else _checked_name(owner),
        classes=None if classes is None else tuple(map(_checked_name, classes)),
        scales=_decode_scales(arrays.get("feature_scales")),
        label_scale=_decode_scales(arrays.get("label_scale")),
    )


def _checked_name(name: object) -> str:
    if not isinstance(name, str):
        raise _malformed("the names of columns and classes must be strings")
    return name


def _decode_scales(array: NDArray[Any] | None) -> Scales | None:
    if array is None:
        return None
    if array.dtype != np.float64 or array.shape[:-1] != (2,):
        raise _malformed("scales must be two rows of float64 values")
    return Scales(means=array[0], deviations=array[1])


def _check_row_count(rows: NDArray[np.int64], samples: Arrays) -> None:
    count = _sample_count(samples)
    if len(rows) != count:
        raise _malformed(f"it has {len(rows)} rows for {count} samples")


def _sample_count(arrays: Arrays) -> int:
    """The number of samples that have both features and a label."""
    if any(name not in arrays or arrays[name].ndim == 0 for name in SAMPLE_ARRAYS):
        return 0
    return min(len(arrays[name]) for name in SAMPLE_ARRAYS)


def _take(arrays: Arrays, positions: NDArray[Any]) -> Arrays:
    # The arrays are read-only, like those of a download.
    return {name: read_only(arrays[name][positions]) for name in SAMPLE_ARRAYS}


def _malformed(reason: str) -> MessageError:
    return MessageError(f"the dataset's index is malformed ({reason})", key="index")
