import inspect
import re
from dataclasses import MISSING, dataclass, fields
from importlib import import_module
from math import inf, nan
from pathlib import Path
from typing import Any, cast, get_type_hints

import pytest
from expected_errors import raises

from comlad import config
from comlad.config import PositiveInt, Validated
from comlad.config._ranges import _ranges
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
        required = {each.name: 3 for each in fields(cls) if each.default is MISSING}
        is_valid = next(predicate for key, predicate, _ in _ranges(cast("Any", cls)) if key == name)
        with raises("invalid-value", name):
            cls(**required | {name: "own.py:function" if is_valid(nan) else nan})


def runs_the_checks(cls: type, bases: tuple[type, ...]) -> bool:
    """Follow the calls from the first `__post_init__` in `bases` to that of `Validated`."""
    owner = next((base for base in bases if "__post_init__" in vars(base)), None)
    if owner is None or owner is Validated:
        return owner is Validated
    source = inspect.getsource(vars(owner)["__post_init__"])
    called = {base.__name__: base.__mro__ for base in owner.__mro__[1:]}
    called["super()"] = cls.__mro__[cls.__mro__.index(owner) + 1 :]
    names = re.findall(r"([\w()]+)\.__post_init__\(", source)
    return any(runs_the_checks(cls, called.get(name, ())) for name in names)


def skips_its_ranges(cls: type) -> bool:
    return bool(_ranges(cls)) and not runs_the_checks(cls, cls.__mro__)


def test_no_class_of_the_product_skips_its_ranges() -> None:
    root, classes = Path(__file__).parents[3], list[type]()
    for top in ("common", "server", "device", "deploy"):
        for path in (root / top).glob("comlad*/**/*.py"):
            # The PyTorch backend is slow to import, and its settings are declared outside of it.
            if "_pytorch" not in path.parts and "@dataclass" in path.read_text("utf-8"):
                name = ".".join(path.relative_to(root / top).with_suffix("").parts)
                module = import_module(name.removesuffix(".__init__"))
                classes += filter(inspect.isclass, vars(module).values())

    assert Validated in classes
    assert {cls for cls in classes if skips_its_ranges(cls)} == set()


def test_recognizes_a_class_that_skips_its_ranges() -> None:
    class Forgets(Counted):
        def __post_init__(self) -> None:
            pass

    class CallsForgets(Forgets):
        def __post_init__(self) -> None:
            super().__post_init__()

    class LacksTheBase:
        count: PositiveInt

    assert all(map(skips_its_ranges, [Forgets, CallsForgets, LacksTheBase]))
    assert not skips_its_ranges(Redeclared)
