from enum import IntEnum, StrEnum
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.config.overrides import with_overrides
from comlad_cli.python_settings import to_overrides


class Split(StrEnum):
    IID = "iid"


class Bits(IntEnum):
    BYTE = 8


def changed(changes: dict[str, Any], **tables: Any) -> dict[str, Any]:
    return with_overrides(tables, to_overrides(changes, lambda: tables, is_inprocess=True))


@pytest.mark.parametrize(
    "value", ["007", "1.5", "true", "[a]", 'it\'s "a"', "a\x7fb", True, 1.0, [{"a.b": "1"}]]
)
def test_keeps_a_plain_value(value: object) -> None:
    assert repr(changed({"script.x": value})) == repr({"script": {"x": value}})


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (np.float64(0.1), 0.1),
        (np.int32(3), 3),
        (np.True_, True),
        (np.arange(2), [0, 1]),
        ((1, np.float32(0.5)), [1, 0.5]),
        (Split.IID, "iid"),
        (Bits.BYTE, 8),
        ({"kind": "krum", "f": None}, {"kind": "krum"}),
    ],
)
def test_gives_other_values_the_types_of_a_file(value: object, plain: object) -> None:
    assert repr(changed({"x": value})) == repr({"x": plain})


def test_makes_a_path_absolute() -> None:
    assert changed({"start_from": Path("1.5")}) == {"start_from": str(Path.cwd() / "1.5")}


def test_keeps_an_equals_sign_in_a_key() -> None:
    assert changed({"script": {"class=1": 0.5}}) == {"script": {"class=1": 0.5}}


def test_changes_only_the_named_keys_of_nested_tables() -> None:
    local = {"steps": 2, "optimizer": {"kind": "sgd"}}

    tables = changed({"local": {"optimizer.clip": 1}}, local=local)

    assert tables["local"] == {"steps": 2, "optimizer": {"kind": "sgd", "clip": 1}}


def test_refuses_none() -> None:
    with raises("invalid-value", "devices.quorum"):
        changed({"devices": {"quorum": None}})
