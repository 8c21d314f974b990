"""`comlad split`: split a dataset into one file per device, to simulate federated data."""

import logging
import re
from collections.abc import Iterable
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import load_references, read_fields, require, unknown, with_assignments
from comlad.datasets import SampleData, is_json_file, read_lines
from comlad.errors import ConfigError
from comlad.files import csv_text, write_file

logger = logging.getLogger(__name__)

_MAX_CLASSES = 20  # with more classes, their sample counts are not printed
_LIBSVM = re.compile(
    rb"\s*(#.*\s+)*[-+.\d]+( +qid:\d+)?\s+\d+:[-+.\deE]+(\s+\d+:|\s*$)", re.MULTILINE
)
# The contents of each file and their summary, by file name.
_Files = dict[str, tuple[bytes, str]]


def split_data(
    data: str, devices: int, assignments: Iterable[str], out: Path, overwrite: bool = False
) -> str:
    """Write a held-out file and one file per device, and return a summary line for each.

    Tables become .csv files, text becomes .txt, JSON becomes .jsonl, and other data .npz.
    """
    require(devices >= 1, "--devices", devices, "must be at least 1")
    split = _split_text if is_json_file(data) or _is_text(Path(data)) else _split_samples
    files = {out / name: file for name, file in split(data, devices, assignments).items()}
    for path, (contents, _) in files.items():
        if not overwrite and path.is_file() and path.read_bytes() != contents:
            message = f"{path} already exists; choose a different --out, or pass --overwrite"
            raise ConfigError(message, key="--out", code="exists")
    for path, (contents, _) in files.items():
        write_file(path, contents)
    return "\n".join(f"{path}: {summary}" for path, (_, summary) in files.items())


def _split_samples(data: str, devices: int, assignments: Iterable[str]) -> _Files:
    table = load_references(with_assignments({"data": data, "split": "dirichlet"}, assignments))
    problem = read_fields(SampleData, {"standardize": False, **table})
    for key, split in (("alpha", "dirichlet"), ("similarity", "similarity")):
        if key in table and problem.split != split:
            logger.warning("%s has no effect unless you pass --set split=%s", key, split)
    samples = problem.read(devices)
    parts = problem.split_into(devices, 0, samples)
    subsets = {"held-out": (parts.held_out["features"], parts.held_out["labels"])}
    ends = np.cumsum(parts.train["sizes"])[:-1].tolist()
    pieces = (np.split(parts.train[name], ends) for name in ("features", "labels"))
    for device, (features, labels) in enumerate(zip(*pieces, strict=True)):
        subsets[f"device-{device}"] = features, labels
    files = {}
    for name, (features, labels) in subsets.items():
        if samples.columns is None:
            archive = BytesIO()
            np.savez_compressed(archive, features=features, labels=labels)
            files[f"{name}.npz"] = archive.getvalue(), _describe(labels)
        else:
            rows = ([*x, label] for x, label in zip(features.tolist(), _names(labels), strict=True))
            text = csv_text([[*samples.columns, problem.label], *rows])
            files[f"{name}.csv"] = text.encode(), _describe(labels)
    return files


def _is_text(path: Path) -> bool:
    if path.suffix not in (".txt", ".md", ".rst") or not path.is_file():
        return False
    with path.open("rb") as file:  # LIBSVM datasets often end in .txt too
        return not _LIBSVM.match(file.read(4096))


def _split_text(data: str, devices: int, assignments: Iterable[str]) -> _Files:
    """Give each device a contiguous chunk of the text, and hold out the end of each chunk."""
    keys = with_assignments({}, assignments)
    for key in keys.keys() - {"held_out"}:
        raise unknown("key", key, ["held_out"])
    fraction = read_fields(SampleData, keys).held_out_fraction
    lines = read_lines(data)
    suffix = "jsonl" if is_json_file(data) else "txt"
    limit = len(lines) // 2
    hint = "each device needs at least two lines of text"
    require(devices <= limit, "--devices", devices, f"must be at most {limit}", hint)
    texts = {"held-out": ""}
    for device in range(devices):
        part = lines[len(lines) * device // devices : len(lines) * (device + 1) // devices]
        count = min(max(round(fraction * len(part)), 1), len(part) - 1)
        texts[f"device-{device}"] = "".join(part[:-count])
        texts["held-out"] += "".join(part[-count:])
    return {f"{name}.{suffix}": (x.encode(), f"{len(x):,} characters") for name, x in texts.items()}


def _names(labels: NDArray[Any]) -> list[Any]:
    """The labels, with whole numbers converted to int."""
    whole = labels.dtype.kind == "f" and not (labels % 1).any()
    return list((labels.astype(np.int64) if whole else labels).tolist())


def _describe(labels: NDArray[Any]) -> str:
    """Summarize labels, such as "104 samples: 37 of class 0, 67 of class 1"."""
    text = f"{len(labels):,} samples"
    classes, counts = np.unique(labels, return_counts=True)
    if len(classes) > _MAX_CLASSES:
        return text
    each = zip(_names(classes), counts, strict=True)
    return f"{text}: {', '.join(f'{count:,} of class {name}' for name, count in each)}"
