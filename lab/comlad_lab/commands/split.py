"""`comlad split`: split a dataset into one file per device, to simulate federated data."""

import logging
import re
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.config import (
    Override,
    load_references,
    read_fields,
    require,
    unknown_name_error,
    with_overrides,
)
from comlad.errors import ConfigError, Notice, log_notice, log_notices
from comlad.problems.datasets import SampleData, is_json_file, read_lines, unused_warnings
from comlad.system.files import csv_text, write_file

logger = logging.getLogger(__name__)

# The sample count of each class is printed only for up to this many classes.
_MAX_PRINTED_CLASSES = 20
# The start of a LIBSVM file: optional comments, a label, and features as INDEX:VALUE.
_LIBSVM_START = re.compile(
    rb"\s*(#.*\s+)*[-+.\d]+( +qid:\d+)?\s+\d+:[-+.\deE]+(\s+\d+:|\s*$)", re.MULTILINE
)


class _SplitFile(NamedTuple):
    name: str
    contents: bytes
    summary: str


class _SplitData(SampleData):
    def has_raw_labels(self) -> bool:
        """Keep the shape of the labels for a custom loss, unless the split needs their classes."""
        return self.split_kind in ("iid", "owner")


def split_data(
    data: str, devices: int, overrides: Sequence[Override], out: Path, overwrite: bool = False
) -> str:
    """Write a held-out file and one file per device, and return a summary line for each.

    Tables are written as .csv files, text as .txt, JSON as .jsonl, and all other data as .npz.

    Args:
        data: The name of a dataset, or the path of a file.
        devices: The number of devices.
        overrides: Data options from --set, such as "split=label".
        out: The output directory.
        overwrite: Whether to replace existing files that have different contents.

    Raises:
        ConfigError: An option is invalid, or a file would be replaced without `overwrite`.
    """
    require(devices >= 1, "--devices", devices, "must be at least 1")
    if is_json_file(data) or _is_text(Path(data)):
        files = _split_text(data, devices, overrides)
    else:
        files = _split_samples(data, devices, overrides)

    for file in files:
        path = out / file.name
        if not overwrite and path.is_file() and path.read_bytes() != file.contents:
            message = f"{path} already exists; choose a different --out, or pass --overwrite"
            raise ConfigError(message, key="--out", code="exists")

    for file in files:
        write_file(out / file.name, file.contents)
    return "\n".join(f"{out / file.name}: {file.summary}" for file in files)


def _split_samples(data: str, devices: int, overrides: Sequence[Override]) -> list[_SplitFile]:
    """Return a file for each device, and one with the held-out samples.

    Warns:
        split-option-unused: `comlad split` ignores `alpha` or `similarity`, which belongs to a
            different split.
            Fix: Select that split with `--set split=NAME`, or remove the key.
    """
    table = load_references(with_overrides({"data": data}, overrides))
    if "alpha" in table:
        table.setdefault("split", "dirichlet")
    problem = read_fields(_SplitData, {"standardize": False, **table})
    for key, split in (("alpha", "dirichlet"), ("similarity", "similarity")):
        if key in table and problem.split != split:
            notice = Notice(
                "split-option-unused", f"{key} has no effect unless you pass --set split={split}"
            )
            log_notice(logger, notice)

    samples = problem.read_with_test_set(devices)
    log_notices(logger, unused_warnings(samples.unused))
    parts = problem.split_into(devices, 0, samples)
    boundaries = np.cumsum(parts.train["sizes"])[:-1].tolist()
    device_features = np.split(parts.train["features"], boundaries)
    device_labels = np.split(parts.train["labels"], boundaries)
    subsets = {"held-out": (parts.held_out["features"], parts.held_out["labels"])}
    for device, features in enumerate(device_features):
        subsets[f"device-{device}"] = (features, device_labels[device])

    files = []
    for name, (features, labels) in subsets.items():
        if samples.columns is None:
            archive = BytesIO()
            np.savez_compressed(archive, features=features, labels=labels)
            files.append(_SplitFile(f"{name}.npz", archive.getvalue(), _describe(labels)))
        else:
            rows = [[*samples.columns, problem.label]]
            for values, label in zip(features.tolist(), _label_values(labels), strict=True):
                rows.append([*values, label])
            files.append(_SplitFile(f"{name}.csv", csv_text(rows).encode(), _describe(labels)))
    return files


def _is_text(path: Path) -> bool:
    if path.suffix not in (".txt", ".md", ".rst") or not path.is_file():
        return False
    with path.open("rb") as file:  # LIBSVM datasets often end in .txt too
        return not _LIBSVM_START.match(file.read(4096))


def _split_text(data: str, devices: int, overrides: Sequence[Override]) -> list[_SplitFile]:
    """Give each device a contiguous chunk of the text, and hold out the end of each chunk."""
    table = with_overrides({}, overrides)
    for key in table:
        if key != "held_out":
            raise unknown_name_error("key", key, ["held_out"])
    held_out_fraction = read_fields(SampleData, table).held_out_fraction

    lines = read_lines(data)
    max_devices = len(lines) // 2
    hint = "each device needs at least two lines of text"
    require(devices <= max_devices, "--devices", devices, f"must be at most {max_devices}", hint)

    texts = {"held-out": ""}
    for device in range(devices):
        start = len(lines) * device // devices
        end = len(lines) * (device + 1) // devices
        chunk = lines[start:end]
        # Hold out at least one line, and keep at least one.
        held_out_lines = max(round(held_out_fraction * len(chunk)), 1)
        held_out_lines = min(held_out_lines, len(chunk) - 1)
        texts[f"device-{device}"] = "".join(chunk[:-held_out_lines])
        texts["held-out"] += "".join(chunk[-held_out_lines:])

    suffix = "jsonl" if is_json_file(data) else "txt"
    return [
        _SplitFile(f"{name}.{suffix}", text.encode(), f"{len(text):,} characters")
        for name, text in texts.items()
    ]


def _label_values(labels: NDArray[Any]) -> list[Any]:
    """Return the labels as a list. Floats become ints if all of them are whole numbers."""
    if labels.dtype.kind == "f" and (labels % 1 == 0).all():
        labels = labels.astype(np.int64)
    return list(labels.tolist())


def _describe(labels: NDArray[Any]) -> str:
    """Summarize labels, such as "104 samples: 37 of class 0, 67 of class 1"."""
    text = f"{len(labels):,} samples"
    classes, counts = np.unique(labels, return_counts=True)
    if len(classes) > _MAX_PRINTED_CLASSES:
        return text

    names = _label_values(classes)
    parts = [f"{count:,} of class {name}" for name, count in zip(names, counts, strict=True)]
    return f"{text}: {', '.join(parts)}"
