from collections.abc import Callable
from dataclasses import dataclass
from importlib.metadata import EntryPoint
from typing import TYPE_CHECKING, Any, Protocol

import pytest
from support.expected_errors import raises

from comlad.algorithms.aggregation import AGGREGATORS, PREAGGREGATORS
from comlad.algorithms.attacks import ATTACKS
from comlad.algorithms.coding import CODINGS
from comlad.algorithms.compression import COMPRESSORS
from comlad.algorithms.estimators import ESTIMATORS
from comlad.algorithms.optimizers import STEPS
from comlad.errors import ConfigError, ErrorCode
from comlad.plugins.registry import Registry
from comlad.problems import PROBLEMS

if TYPE_CHECKING:
    from numbers import Integral

pytestmark = pytest.mark.central


class Fruit(Protocol):
    """What every class of the family must have."""

    def eat(self, bites: int) -> None: ...


class Edible:
    def eat(self, bites: int) -> None: ...


@dataclass(frozen=True)
class Apple(Edible):
    weight: int = 1

    def __post_init__(self) -> None:
        if self.weight < 0:
            raise ValueError("weight must be positive")


@dataclass(frozen=True)
class Pear(Edible):
    pass


@dataclass(frozen=True)
class Plum(Edible):
    colour: str = "blue"


@dataclass(frozen=True)
class Stone:
    pass


@dataclass(frozen=True)
class Lemon:
    def eat(self) -> None: ...


@dataclass(frozen=True)
class Fig:
    def eat(self, bites: Integral) -> None: ...


not_a_class = 5

Offer = Callable[..., None]


@pytest.fixture
def fruits() -> Registry[Any]:
    return Registry("fruits", Fruit, {"apple": Apple, "pear": Pear})


@pytest.fixture
def offer(monkeypatch: pytest.MonkeyPatch) -> Offer:
    """Make another package's entry points: offer(plum="package:Plum")."""

    def install(**kinds: str) -> None:
        def entry_points(group: str) -> list[EntryPoint]:
            return [EntryPoint(name, value, group) for name, value in kinds.items()]

        monkeypatch.setattr("importlib.metadata.entry_points", entry_points)

    return install


class TestRegistry:
    def test_reads_a_kind_with_its_parameters(self, fruits: Registry[Any]) -> None:
        assert fruits.read({"kind": "apple", "weight": 3}) == Apple(3)

    def test_writes_what_it_reads(self, fruits: Registry[Any]) -> None:
        assert fruits.write(Apple(3)) == {"kind": "apple", "weight": 3}

    @pytest.mark.parametrize(
        ("table", "code", "key", "fact"),
        [
            ({"kind": "appel"}, "unknown-name", "kind", "'apple'"),
            ({"kind": "apple", "wieght": 3}, "unknown-name", "wieght", "'weight'"),
            ({}, "missing", "kind", "apple, pear"),
            ({"kind": 5}, "wrong-type", "kind", "apple, pear"),
            ({"kind": "apple", "weight": -1}, "invalid-value", "", "weight must be positive"),
        ],
    )
    def test_refuses(
        self, fruits: Registry[Any], table: dict[str, Any], code: ErrorCode, key: str, fact: str
    ) -> None:
        with raises(code, key) as caught:
            fruits.read(table)

        assert fact in str(caught.value)

    def test_refuses_to_write_an_unknown_class(self, fruits: Registry[Any]) -> None:
        with raises("unknown-name", "kind"):
            fruits.write(Plum())


class TestEntryPoints:
    def test_are_listed_with_comlads_own_kinds(self, fruits: Registry[Any], offer: Offer) -> None:
        offer(plum=f"{__name__}:Plum")

        assert fruits.kinds() == ["apple", "pear", "plum"]

    def test_are_read_and_written(self, fruits: Registry[Any], offer: Offer) -> None:
        offer(plum=f"{__name__}:Plum")

        plum = fruits.read({"kind": "plum", "colour": "red"})

        assert plum == Plum("red")
        assert fruits.write(plum) == {"kind": "plum", "colour": "red"}

    def test_never_replace_comlads_own_kinds(self, fruits: Registry[Any], offer: Offer) -> None:
        offer(apple=f"{__name__}:Plum")

        assert fruits.lookup("apple") is Apple

    def test_are_named_if_they_do_not_load(self, fruits: Registry[Any], offer: Offer) -> None:
        offer(plum="no_such_package:Plum")

        with raises("unreadable", "kind") as caught:
            fruits.lookup("plum")

        assert "no_such_package" in str(caught.value)

    @pytest.mark.parametrize("name", ["not_a_class", "Registry"])
    def test_must_be_dataclasses(self, fruits: Registry[Any], offer: Offer, name: str) -> None:
        offer(plum=f"{__name__}:{name}")

        with raises("wrong-type", "kind"):
            fruits.lookup("plum")

    @pytest.mark.parametrize(("name", "code"), [("Stone", "missing"), ("Lemon", "mismatch")])
    def test_must_have_the_methods_of_the_family(
        self, fruits: Registry[Any], offer: Offer, name: str, code: ErrorCode
    ) -> None:
        offer(plum=f"{__name__}:{name}")

        with raises(code, "kind") as caught:
            fruits.lookup("plum")

        assert f"{__name__}.Fruit" in str(caught.value)

    def test_may_annotate_methods_with_types_that_only_a_checker_imports(
        self, fruits: Registry[Any], offer: Offer
    ) -> None:
        offer(fig=f"{__name__}:Fig")

        assert fruits.lookup("fig") is Fig

    @pytest.mark.parametrize("part", [Pear(), Plum()])
    def test_can_be_broken_if_they_are_not_used(
        self, fruits: Registry[Any], offer: Offer, part: Any
    ) -> None:
        offer(aaa="no_such_package:Plum", plum=f"{__name__}:Plum")

        assert fruits.read(fruits.write(part)) == part


@pytest.mark.parametrize(
    ("family", "table"),
    [
        ("aggregators", AGGREGATORS),
        ("preaggregators", PREAGGREGATORS),
        ("attacks", ATTACKS),
        ("codings", CODINGS),
        ("compressors", COMPRESSORS),
        ("estimators", ESTIMATORS),
        ("problems", PROBLEMS),
        ("steps", STEPS),
    ],
)
class TestEveryFamily:
    def test_has_a_group_of_entry_points(self, family: str, table: Registry[Any]) -> None:
        assert table.group == f"comlad.{family}"

    @pytest.mark.long
    def test_suggests_the_right_spelling_of_every_kind(
        self, family: str, table: Registry[Any]
    ) -> None:
        for kind in table.builtin:
            with pytest.raises(ConfigError, match=f"'{kind}'"):
                table.lookup(kind + "x")

    def test_has_only_frozen_dataclasses(self, family: str, table: Registry[Any]) -> None:
        for part in table.builtin.values():
            assert part.__dataclass_params__.frozen


def test_lists_entry_points_that_its_own_kinds_shadow(offer: Offer, fruits: Registry[Any]) -> None:
    offer(apple="tests_of_parts:Pear")

    assert fruits.shadowed() == {"apple": "tests_of_parts"}
    assert fruits.lookup("apple") is Apple
