from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import pytest
from expected_errors import raises
from hypothesis import given
from hypothesis import strategies as st
from samples import repeatable

from comlad.config import read_fields, require, write_fields
from comlad.errors import ErrorCode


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
    def from_table(cls, table: Mapping[str, object]) -> "Inner":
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
            path=st.none() | st.text(),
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
