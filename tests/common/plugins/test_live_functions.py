"""References to functions that have no file."""

from pathlib import Path
from typing import Any

import pytest
from support.expected_errors import raises

from comlad.plugins.files import load_server_references
from comlad.plugins.live_functions import register_function

CELL = """
from dataclasses import dataclass
from functools import cache, partial
import numpy as np

WEIGHTS = np.array([11.0])

@dataclass
class Settings:
    width: int = 22

    @property
    def depth(self):
        return 33

@cache
def cached():
    return 99

def outer(factor):
    def inner(shift, scale=44):
        return [WEIGHTS * factor + Settings().depth + 55 + cached() for _ in (inner, sizes)]
    return inner

sizes = {"hidden": [88]}
build = partial(outer(66), shift=77)
"""


def reference_in(cell: str) -> str:
    variables: dict[str, Any] = {"__name__": "__main__"}
    exec(cell, variables)
    return register_function("build", variables["build"], definition=variables["build"])


def test_running_a_cell_again_keeps_the_reference() -> None:
    assert reference_in(CELL) == reference_in("depth = 'an unrelated variable'\n" + CELL)


@pytest.mark.parametrize("number", range(11, 100, 11))
def test_every_value_that_a_function_uses_changes_its_reference(number: int) -> None:
    assert reference_in(CELL) != reference_in(CELL.replace(str(number), "1"))


def test_a_server_cannot_name_a_live_function(tmp_path: Path) -> None:
    with raises("invalid-value", "model"):
        load_server_references({"model": reference_in(CELL)}, {}, [tmp_path])


def test_reading_the_annotations_of_a_class_keeps_the_reference() -> None:
    cell = "class Model:\n    width: int = 1\nbuild = Model\n"

    assert reference_in(cell) == reference_in(cell + "Model.__annotations__")


def test_a_named_tuple_has_the_same_reference_in_every_definition() -> None:
    cell = "import typing\nclass Sizes(typing.NamedTuple):\n    width: int\nbuild = Sizes\n"

    assert reference_in(cell) == reference_in("unrelated = 1\n" + cell)
