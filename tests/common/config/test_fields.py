import inspect
import re
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, fields
from importlib import import_module
from math import inf, nan
from typing import Any, Literal, cast, get_type_hints

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.expected_errors import raises
from support.paths import ROOT
from support.samples import repeatable, texts

from comlad.config import fields as config_fields
from comlad.config.checks import require
from comlad.config.fields import PositiveInt, Validated, _declared_ranges, read_fields, write_fields
from comlad.errors import ErrorCode
from comlad_cli.output.listing import REGISTRIES

pytestmark = pytest.mark.central


@dataclass(frozen=True)
class Part:
    whole: int
    number: float = 0.5
    flag: bool = False
    word: Literal["left", "right"] = "left"
    either: int | float | None = None
    ids: int | tuple[int, ...] = 0
    path: str | None = None

    def __post_init__(self) -> None:
        require(self.whole >= 0, "whole", self.whole, "must be at least 0")


@dataclass(frozen=True)
class Inner:
    size: int

    @classmethod
    def from_table(cls, table: Mapping[str, object]) -> Inner:
        return read_fields(cls, table)

    def to_table(self) -> dict[str, Any]:
        return write_fields(self)


@dataclass(frozen=True)
class Outer:
    inner: Inner


class TestReadFields:
    def test_fills_in_defaults(self) -> None:
        assert read_fields(Part, {"whole": 3}) == Part(whole=3)

    def test_converts_a_whole_number_to_float(self) -> None:
        part = read_fields(Part, {"whole": 3, "number": 2})

        assert isinstance(part.number, float)
        assert part.number == 2

    def test_keeps_int_and_float_apart_where_both_are_allowed(self) -> None:
        whole = read_fields(Part, {"whole": 3, "either": 1})
        fraction = read_fields(Part, {"whole": 3, "either": 1.0})

        assert (type(whole.either), type(fraction.either)) == (int, float)

    def test_converts_a_list_to_a_tuple(self) -> None:
        assert read_fields(Part, {"whole": 3, "ids": [4, 5]}).ids == (4, 5)

    @pytest.mark.parametrize(
        ("key", "value"),
        [
            ("whole", 1.0),
            ("whole", "1"),
            ("whole", True),
            ("number", "0.5"),
            ("number", False),
            ("flag", 1),
            ("flag", "true"),
            ("word", "up"),
            ("word", ["left"]),
            ("either", True),
            ("either", "half"),
            ("ids", [1, True]),
            ("ids", [1, "2"]),
            ("ids", 0.5),
            ("path", 5),
            ("path", {"a": 1}),
        ],
    )
    def test_refuses_a_different_type(self, key: str, value: object) -> None:
        with raises("wrong-type", key):
            read_fields(Part, {"whole": 3, key: value})

    @pytest.mark.parametrize(
        ("table", "code", "key", "fact"),
        [
            ({"whole": 3, "number": 10**400}, "invalid-value", "number", "10^308"),
            ({"whole": -1}, "invalid-value", "whole", "-1"),
            ({}, "missing", "whole", "integer"),
            ({"whole": 3, "nmber": 1}, "unknown-name", "nmber", "'number'"),
            ({"whole": 3, "zzz": 1}, "unknown-name", "zzz", "either, flag, ids, number, path"),
            ({"whole": 3, "word": "up"}, "wrong-type", "word", "'left', 'right'"),
        ],
    )
    def test_refuses(self, table: dict[str, Any], code: ErrorCode, key: str, fact: str) -> None:
        with raises(code, key) as caught:
            read_fields(Part, table)

        assert fact in str(caught.value)

    @pytest.mark.long
    @repeatable
    @given(
        st.builds(
            Part,
            whole=st.integers(0),
            number=st.floats(allow_nan=False),
            flag=st.booleans(),
            word=st.sampled_from(["left", "right"]),
            either=st.none() | st.integers() | st.floats(allow_nan=False),
            ids=st.integers() | st.lists(st.integers()).map(tuple),
            path=st.none() | texts,
        )
    )
    def test_reads_back_what_was_written(self, part: Part) -> None:
        assert read_fields(Part, write_fields(part)) == part


class TestNestedTables:
    def test_are_read_by_the_class_of_their_field(self) -> None:
        assert read_fields(Outer, {"inner": {"size": 3}}) == Outer(Inner(3))

    def test_can_be_values_already(self) -> None:
        assert read_fields(Outer, {"inner": Inner(3)}) == Outer(Inner(3))

    def test_are_written_as_tables(self) -> None:
        assert write_fields(Outer(Inner(3))) == {"inner": {"size": 3}}

    @pytest.mark.parametrize(
        ("table", "code", "key"),
        [
            ({}, "missing", "inner"),
            ({"inner": 3}, "wrong-type", "inner"),
            ({"inner": {"size": "3"}}, "wrong-type", "inner.size"),
            ({"inner": {"sixe": 3}}, "unknown-name", "inner.sixe"),
        ],
    )
    def test_are_named_in_errors(self, table: dict[str, Any], code: ErrorCode, key: str) -> None:
        with raises(code, key):
            read_fields(Outer, table)


class TestWriteFields:
    def test_leaves_out_none(self) -> None:
        assert "path" not in write_fields(Part(whole=1))

    def test_writes_tuples_as_lists(self) -> None:
        assert write_fields(Part(whole=1, ids=(1, 2)))["ids"] == [1, 2]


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
        ("MomentumFactor", [0.0], [-0.1, 1.0, nan]),
    ],
)
def test_accepts_exactly_the_range(name: str, valid: list[float], invalid: list[float]) -> None:
    annotations = {"x": getattr(config_fields, name)}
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
        (cls, name, [(), (0,)] if "tuple[" in str(hint) else [nan, "own.py:function"])
        for registry in REGISTRIES.values()
        for cls in registry.builtin.values()
        for name, hint in get_type_hints(cls, include_extras=True).items()
        if "Annotated" in str(hint)
    ]

    assert ranged
    for cls, name, candidates in ranged:
        required = {each.name: 3 for each in fields(cls) if each.default is MISSING}
        is_valid = next(
            predicate for key, predicate, _ in _declared_ranges(cast("Any", cls)) if key == name
        )
        value = next(each for each in candidates if not is_valid(each))
        with raises("invalid-value", name):
            cls(**required | {name: value})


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
    return bool(_declared_ranges(cls)) and not runs_the_checks(cls, cls.__mro__)


def test_no_class_of_the_product_skips_its_ranges() -> None:
    root = ROOT
    classes = list[type]()
    for top in ("common", "server", "device", "deploy", "cli"):
        for path in (root / top).glob("comlad*/**/*.py"):
            # The PyTorch backend is slow to import, and its settings are declared outside of it.
            source = path.read_text("utf-8")
            needs_torch = "_pytorch" in path.parts or "\nimport torch" in source
            if not needs_torch and "@dataclass" in source:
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
