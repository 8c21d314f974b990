"""Sequences of tokens, from texts and from dictionaries of arrays."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.config import load_references
from comlad.errors import ErrorCode
from comlad.problems.datasets import read_tokens

TEMPLATE = (
    "^{% for m in messages %}<{{ m.role[0] }}>{{ m.content }}~{% endfor %}"
    "{{ '<a>' if add_generation_prompt else '' }}"
)
TURNS = [("system", "S"), ("user", "Q"), ("assistant", "A"), ("user", "A"), ("assistant", "BB")]
CHAT = [{"role": role, "content": content} for role, content in TURNS]


def tokenizer(*options: Any) -> Any:
    from scripts import tiny_models

    return tiny_models.tokenizer(*options)


def read(source: object) -> tuple[Any, Any]:
    samples = read_tokens(str(source), 3, tokenizer)
    return samples.features.tolist(), samples.labels.tolist()


def letters(path: Path, length: int, *options: Any) -> list[tuple[str, ...]]:
    """The text of each sequence, and the text of its labels."""
    from scripts.tiny_models import LETTERS

    samples = read_tokens(str(path), length, lambda: tokenizer(*options))
    pairs = zip(samples.features, samples.labels, strict=True)
    return [tuple("".join(LETTERS[i] for i in x[x >= 0]) for x in pair) for pair in pairs]


@pytest.mark.torch
def test_starts_every_sequence_with_bos_and_ends_only_the_text_with_eos(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.txt").write_text("ab\ncd\ne")
    monkeypatch.setattr("comlad.problems.datasets._tokens._PIECE_CHARACTERS", 1)

    sequences = letters(tmp_path / "a.txt", 4, "^ $A ~")

    assert [text for text, _ in sequences] == ["^ab\n", "^cd\n", "^e~"]


@pytest.mark.torch
@pytest.mark.parametrize("suffix", [".json", ".jsonl"])
@pytest.mark.parametrize(
    ("record", "text", "labels"),
    [
        ({"messages": CHAT}, "^<s>S~<u>Q~<a>A~<u>A~<a>BB~", "A~BB~"),
        ({"prompt": CHAT[:4], "completion": CHAT[4:]}, "^<s>S~<u>Q~<a>A~<u>A~<a>BB~", "BB~"),
        ({"instruction": "Q", "input": "I", "output": "A"}, "^<u>Q\n\nI~<a>A~", "A~"),
        ({"instruction": "Q", "input": "", "output": "A", "id": 1}, "^<u>Q~<a>A~", "A~"),
        ({"prompt": "1+1=", "completion": "2"}, "^1+1=2~", "2~"),
        ({"text": "abc"}, "^abc~", "^abc~"),
    ],
)
def test_predicts_only_the_replies_of_records(
    suffix: str, record: Any, text: str, labels: str, tmp_path: Path
) -> None:
    contents = json.dumps([record] * 2, indent=1), f"{json.dumps(record)}\n" * 2
    (path := tmp_path / f"a{suffix}").write_text(contents[suffix == ".jsonl"])

    assert letters(path, 40, "^ $A", TEMPLATE) == [(text, labels)] * 2


@pytest.mark.torch
@pytest.mark.parametrize(
    ("template", "labels"),
    [(TEMPLATE.replace("else ''", "else '!'"), "A~BB~!"), (None, "A~\nBB~\n")],
    ids=["marks the last turn", "none"],
)
def test_finds_the_replies_with_any_template(template: Any, labels: str, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(json.dumps({"messages": CHAT}))

    assert letters(tmp_path / "a.json", 99, "$A", template)[0][1] == labels


@pytest.mark.torch
@pytest.mark.parametrize(
    ("contents", "code", "fact"),
    [
        ('{"text": "a"}\n{"text": ', "unreadable", "line 2"),
        ('{"text": "a"}\n{"question": "b"}', "unknown-name", "record 2: found question"),
        ('{"messages": [{"role": "user", "content": "a"}]}', "wrong-type", '"assistant"'),
        ('{"prompt": "abc", "completion": "d"}', "mismatch", "length = 5"),
        ("[]", "missing", "no records"),
    ],
)
def test_refuses_records(contents: str, code: ErrorCode, fact: str, tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text(contents)

    with raises(code, "data") as caught:
        read(tmp_path / "a.jsonl")

    assert fact in str(caught.value)


@pytest.mark.torch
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
