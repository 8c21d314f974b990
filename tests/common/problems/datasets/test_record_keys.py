"""A key of a JSON record is reported as ignored only if it is not used."""

from typing import Any

import pytest
from support.notices import codes

from comlad.errors import Notice
from comlad.problems.datasets import _tokens

MESSAGES = [{"role": "user", "content": "a"}]


@pytest.mark.parametrize(
    ("record", "is_ignored"),
    [
        ({"messages": MESSAGES}, False),
        ({"instruction": "a", "output": "b"}, False),
        ({"prompt": MESSAGES, "completion": MESSAGES}, False),
        ({"prompt": "a", "completion": "b"}, True),
        ({"text": "a"}, True),
    ],
)
def test_only_chats_use_tools(
    monkeypatch: pytest.MonkeyPatch, record: dict[str, Any], is_ignored: bool
) -> None:
    warnings: list[Notice] = []
    monkeypatch.setattr(_tokens, "_warn_once", warnings.append)
    monkeypatch.setattr(_tokens, "_tokenize_record", lambda *_: None)

    _tokens._encode_record("line 1", record | {"tools": []}, None)

    assert codes(warnings) == ["record-keys-ignored"] * is_ignored
