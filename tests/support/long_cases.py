"""Parameter lists of expensive tests, in which only the named cases are quick."""

from collections.abc import Collection, Mapping
from typing import Any

import pytest


def long_except(cases: Collection[str], *quick: str) -> list[Any]:
    """The names in `cases` as parameters, all marked as long except for those in `quick`."""
    return long_values_except({name: name for name in cases}, *quick)


def long_values_except(cases: Mapping[str, object], *quick: str) -> list[Any]:
    """Like `long_except`, but the parameters are the values, and the names are their IDs."""
    unknown = set(quick).difference(cases)
    assert not unknown, f"unknown cases: {sorted(unknown)}"

    return [
        pytest.param(value, id=name, marks=() if name in quick else pytest.mark.long)
        for name, value in cases.items()
    ]
