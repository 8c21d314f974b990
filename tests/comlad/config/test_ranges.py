from dataclasses import MISSING, dataclass, fields
from math import inf, nan
from typing import Any, get_type_hints

import pytest
from expected_errors import raises

from comlad import config
from comlad.config import PositiveInt, Validated
from comlad_lab.listing import REGISTRIES


@dataclass(frozen=True)
class Counted(Validated):
    count: PositiveInt | None = None


@dataclass(frozen=True)
class Redeclared(Counted):
    count: int = 3


@pytest.mark.parametrize(
    ("name", "valid", "invalid"),
    [
        ("PositiveInt", [1], [0]),
        ("NonNegativeInt", [0], [-1]),
        ("FiniteFloat", [-1.0], [inf, -inf, nan]),
        ("PositiveFloat", [1e-300], [0.0, inf, nan]),
        ("NonNegativeFloat", [0.0], [-1e-300, inf, nan]),
        ("Probability", [0.0, 1.0], [-0.1, 1.1, nan]),
        ("Fraction", [1.0], [0.0, 1.1, nan]),
        ("Decay", [0.0], [-0.1, 1.0, nan]),
    ],
)
def test_accepts_exactly_the_range(name: str, valid: list[float], invalid: list[float]) -> None:
    annotations = {"x": getattr(config, name)}
    cls: Any = dataclass(type("Ranged", (Validated,), {"__annotations__": annotations}))

    assert [cls(value).x for value in valid] == valid
    for value in invalid:
        with raises("invalid-value", "x"):
            cls(value)


def test_accepts_none_for_an_optional_field() -> None:
    assert Counted().count is None


def test_keeps_the_range_of_a_redeclared_field() -> None:
    with raises("invalid-value", "count"):
        Redeclared(0)


def test_every_built_in_component_checks_its_ranges() -> None:
    ranged = [
        (cls, name)
        for registry in REGISTRIES.values()
        for cls in registry.builtin.values()
        for name, hint in get_type_hints(cls, include_extras=True).items()
        if "Annotated" in str(hint)
    ]

    assert ranged
    for cls, name in ranged:
        required = {each.name: 1 for each in fields(cls) if each.default is MISSING}
        with raises("invalid-value", name):
            cls(**required | {name: nan})
