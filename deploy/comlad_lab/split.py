"""`comlad split`: split a dataset into one file per device, to simulate federated data."""

import json
import re
from collections.abc import Iterable, Mapping
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import load_references, read_fields, require, unknown, with_assignments
from comlad.datasets import Arrays, SampleData, is_json_file, read_records, read_text
from comlad.errors import ConfigError
from comlad_deploy.files import csv_text, write_file

_MAX_CLASSES = 20  # with more classes, their sample counts are not printed
_LIBSVM = re.compile(
    rb"\s*(#.*\s+)*[-+.\d]+( +qid:\d+)?\s+\d+:[-+.\deE]+(\s+\d+:|\s*$)", re.MULTILINE
)


def split_data(
    data: str, devices: int, assignments: Iterable[str], out: Path, overwrite: bool = False
) -> str:
    """Write a held-out file and one file per device, and return a summary line for each.

    Tables become .csv files, text becomes .txt, JSON becomes .jsonl, and other data .npz.
    """
    require(devices >= 1, "--devices", devices, "must be at least 1")
    if is_json_file(data) or _is_text(Path(data)):
        return _split_text(data, devices, with_assignments({}, assignments), out, overwrite)
    table = load_references(with_assignments({"data": data, "split": "dirichlet"}, assignments))
    problem = read_fields(SampleData, {"standardize": False, **table})
    samples = problem.read()
    parts = problem.split_into(devices, 0, samples)
    ends = np.cumsum(parts.train["sizes"])[:-1].tolist()
    features, labels = (np.split(parts.train[name], ends) for name in ("features", "labels"))
    subsets: dict[str, Arrays] = {"held-out": parts.held_out}
    for device in range(devices):
        subsets[f"device-{device}"] = {"features": features[device], "labels": labels[device]}
    lines, files = [], {}
    for name, arrays in subsets.items():
        if samples.columns is None:
            path, content = out / f"{name}.npz", BytesIO()
            np.savez_compressed(content, features=arrays["features"], labels=arrays["labels"])
            written = content.getvalue()
        else:
            path = out / f"{name}.csv"
            rows = zip(arrays["features"].tolist(), _names(arrays["labels"]), strict=True)
            table_rows = [[*samples.columns, problem.label], *([*x, label] for x, label in rows)]
            written = csv_text(table_rows).encode()
        files[path] = written
        lines.append(f"{path}: {_describe(arrays['labels'])}")
    _write(files, overwrite)
    return "\n".join(lines)


def _is_text(path: Path) -> bool:
    if path.suffix not in (".txt", ".md", ".rst") or not path.is_file():
        return False
    with path.open("rb") as file:  # LIBSVM datasets often end in .txt too
        return not _LIBSVM.match(file.read(4096))


def _split_text(
    data: str, devices: int, keys: Mapping[str, Any], out: Path, overwrite: bool
) -> str:
    """Give each device a contiguous chunk of the text, and hold out the end of each chunk."""
    for key in keys.keys() - {"held_out"}:
        raise unknown("key", key, ["held_out"])
    fraction = read_fields(SampleData, keys).held_out_fraction
    whole = "".join(read_text(data))
    lines, suffix = whole.splitlines(keepends=True), "txt"
    if is_json_file(data):
        lines, suffix = [f"{json.dumps(x)}\n" for x in read_records(data, whole)], "jsonl"
    limit, hint = len(lines) // 2, "each device needs at least two lines of text"
    require(devices <= limit, "--devices", devices, f"must be at most {limit}", hint)
    texts = {"held-out": ""}
    for device in range(devices):
        part = lines[len(lines) * device // devices : len(lines) * (device + 1) // devices]
        count = min(max(round(fraction * len(part)), 1), len(part) - 1)
        texts[f"device-{device}"] = "".join(part[:-count])
        texts["held-out"] += "".join(part[-count:])
    _write({out / f"{name}.{suffix}": text.encode() for name, text in texts.items()}, overwrite)
    return "\n".join(
        f"{out / name}.{suffix}: {len(text):,} characters" for name, text in texts.items()
    )


def _write(files: Mapping[Path, bytes], overwrite: bool) -> None:
    for path, contents in files.items():
        if not overwrite and path.is_file() and path.read_bytes() != contents:
            message = f"{path} already exists; choose a different --out, or pass --overwrite"
            raise ConfigError(message, key="--out", code="exists")
    for path, contents in files.items():
        write_file(path, contents)


def _names(labels: NDArray[Any]) -> list[Any]:
    """The labels, with whole numbers converted to int."""
    whole = labels.dtype.kind == "f" and not (labels % 1).any()
    names: list[Any] = (labels.astype(np.int64) if whole else labels).tolist()
    return names


def _describe(labels: NDArray[Any]) -> str:
    """Summarize labels, such as "104 samples: 37 of class 0, 67 of class 1"."""
    text = f"{len(labels):,} samples"
    classes, counts = np.unique(labels, return_counts=True)
    if len(classes) > _MAX_CLASSES:
        return text
    each = zip(_names(classes), counts, strict=True)
    return f"{text}: {', '.join(f'{count:,} of class {name}' for name, count in each)}"
