"""Sequences of tokens, from texts and from dictionaries of arrays."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from expected_errors import raises

from comlad.config import load_references
from comlad.datasets import read_tokens
from comlad.errors import ErrorCode


def read(source: object) -> tuple[Any, Any]:
    samples = read_tokens(str(source), 3, lambda text: list(map(int, text)))
    return samples.features.tolist(), samples.labels.tolist()


def test_cuts_a_text_and_pads_its_end(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("12345")

    assert read(tmp_path / "a.txt") == ([[1, 2, 3], [4, 5, -1]], [[1, 2, 3], [4, 5, -100]])


def test_moves_padding_to_the_right_and_drops_sequences_of_one_token(tmp_path: Path) -> None:
    ids = np.array([[0, 0, 4, 5], [0, 0, 0, 6]], np.uint16)
    np.savez(tmp_path / "a.npz", input_ids=ids, attention_mask=ids > 0, labels=ids)

    assert read(tmp_path / "a.npz") == ([[4, 5, -1]], [[4, 5, -100]])


def test_calls_a_function(tmp_path: Path) -> None:
    code = "def pairs(): return {'input_ids': [[1, 2, 3]], 'labels': [[-100, -100, 3]]}"
    (tmp_path / "prompts.py").write_text(code)

    source = load_references({"data": "prompts.py:pairs"}, tmp_path)["data"]

    assert read(source) == ([[1, 2, 3]], [[-100, -100, 3]])


@pytest.mark.parametrize(
    ("arrays", "code"),
    [
        ({"label": [[1, 2]]}, "unknown-name"),
        ({"labels": [1]}, "wrong-type"),
        ({"labels": [[1, -100]]}, "missing"),
        ({"attention_mask": [[1, 2]]}, "invalid-value"),
        ({"input_ids": [[1, -1]]}, "invalid-value"),
        ({"input_ids": [[1, 2, 3, 4]]}, "mismatch"),
    ],
)
def test_refuses_arrays(arrays: dict[str, Any], code: ErrorCode, tmp_path: Path) -> None:
    arrays = {"input_ids": [[1, 2]], **arrays}
    np.savez(tmp_path / "a.npz", **arrays)

    with raises(code, "data"):
        read(tmp_path / "a.npz")


@pytest.mark.parametrize(
    ("name", "contents", "code"),
    [
        ("a.txt", b"", "missing"),
        ("a.txt", b"\xff", "unreadable"),
        ("a.csv", b"12", "invalid-value"),
    ],
)
def test_refuses_a_file(name: str, contents: bytes, code: ErrorCode, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(contents)

    with raises(code, "data"):
        read(tmp_path / name)
