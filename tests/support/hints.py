"""Follow the hint in the error for another library's name."""

import re
import tomllib
from typing import Any

from comlad.plugins.registry import Registry
from support.expected_errors import raises


def hint_for(registry: Registry[Any], name: str) -> str:
    with raises("renamed", "kind") as caught:
        registry.lookup(name)
    return str(caught.value).partition("; ")[2]


def suggested_table(registry: Registry[Any], name: str) -> dict[str, Any]:
    """The table that a user writes after reading the hint."""
    hint = hint_for(registry, name)
    if kind := re.match(r"use '(.+?)'", hint):
        return {"kind": kind[1]}
    inline_table = re.search(r"\{.*?\}", hint)
    assert inline_table, hint
    return dict(tomllib.loads(f"table = {inline_table[0]}")["table"])
