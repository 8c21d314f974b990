"""Read warnings by their codes, so that no test depends on the wording of a sentence."""

from collections.abc import Iterable, Mapping
from typing import Any

import pytest

from comlad.errors import Notice
from comlad_server.records.json_values import from_json_values

Source = pytest.LogCaptureFixture | Mapping[str, Any] | Iterable[Notice]


def notices_in(source: Source) -> list[Notice]:
    """The warnings in a captured log, in a summary, or in a collection of notices."""
    if isinstance(source, pytest.LogCaptureFixture):
        logged = [vars(record) | {"text": record.getMessage()} for record in source.records]
        return [from_json_values(line, Notice) for line in logged if "code" in line]
    if isinstance(source, Mapping):
        return from_json_values(source.get("notices", []), list[Notice])
    return list(source)


def codes(source: Source) -> list[str]:
    """The codes of `notices_in(source)`, in order."""
    return [notice.code for notice in notices_in(source)]


def only_notice(source: Source, code: str) -> Notice:
    """The warning with this code, which must occur exactly once."""
    matches = [notice for notice in notices_in(source) if notice.code == code]
    assert len(matches) == 1, f"expected one {code}, but found {codes(source)}"
    return matches[0]
