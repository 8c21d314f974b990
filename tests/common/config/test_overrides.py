import math
from argparse import ArgumentParser
from pathlib import Path

import pytest
from support.expected_errors import raises
from support.overrides import with_assignments

from comlad.config.overrides import Override, add_change_options, parse_overrides, with_overrides

# Without quotes or escapes, --set would refuse these strings or read a different value.
AMBIGUOUS = ["7", "1e3", "true", "nan", "2027-01-01", "[a]", "{a=1}", "'a'", '"', " a ", "1\x7f"]


@pytest.mark.parametrize(
    "value",
    [*AMBIGUOUS, "", "a\nb", r"C:\new", "./a b.py:F", 1, 1.0, True, math.inf, {"a.b": [{"": "1"}]}],
)
def test_a_value_reaches_another_process_unchanged(value: object) -> None:
    received = Override.parse(str(Override("script.x", value)))

    assert repr(received.value) == repr(value)  # == would accept 1 for True


def test_an_override_is_shown_as_the_user_wrote_it() -> None:
    assert str(Override.parse("step.learning_rate = 1e-1")) == "step.learning_rate = 1e-1"


def test_applying_overrides_does_not_change_them() -> None:
    attack = Override("attack", {"kind": "alie"})

    with_overrides({}, [attack, Override("attack.z", 2)])

    assert attack.value == {"kind": "alie"}


def test_start_from_keeps_its_position_and_its_exact_path() -> None:
    parser = ArgumentParser()
    add_change_options(parser)

    options = parser.parse_args(["--start-from", "run ", "--set", "seed=1"])

    start = Override("start_from", str(Path("run ").absolute()))
    assert parse_overrides(options.set) == [start, Override("seed", 1)]


class TestSetOption:
    @pytest.mark.parametrize(
        ("text", "value"),
        [
            ("3", 3),
            ("3e-7", 3e-7),
            ("true", True),
            ("[1, 2]", [1, 2]),
            ('"top-k"', "top-k"),
            ("top-k", "top-k"),
            (" top-k ", "top-k"),
            ("a=b", "a=b"),
            ("{device}.csv", "{device}.csv"),
            ("{device}", "{device}"),
            ("[::1]:5757", "[::1]:5757"),
            ("'[draft]'", "[draft]"),
            ("{kind='alie',z=1.5}", {"kind": "alie", "z": 1.5}),
            ("", ""),
        ],
    )
    def test_reads_toml_and_any_other_text_as_a_string(self, text: str, value: object) -> None:
        assert with_assignments({}, [f"compressor.key={text}"]) == {"compressor": {"key": value}}

    @pytest.mark.parametrize(
        "text", ["{kind=./my.py:Mine}", "{kind='alie'", '{"kind": "alie"}', "[7-9]", "[{kind=nnm}]"]
    )
    def test_refuses_a_malformed_table_or_array(self, text: str) -> None:
        with raises("invalid-value", "attack") as caught:
            with_assignments({}, [f"attack={text}"])

        assert "put strings in single quotes" in str(caught.value)

    def test_reads_a_number_with_thousands_of_digits_as_a_string(self) -> None:
        assert with_assignments({}, ["x=" + "9" * 5000])["x"] == "9" * 5000

    def test_replaces_only_the_named_keys(self) -> None:
        tables = {"rounds": 3, "devices": {"count": 5, "redraw": False}}

        changed = with_assignments(tables, ["devices.count=7", "rounds=9"])

        assert changed == {"rounds": 9, "devices": {"count": 7, "redraw": False}}

    def test_uses_the_last_value_of_a_key(self) -> None:
        assert with_assignments({}, ["seed=1", "seed=2"]) == {"seed": 2}

    def test_leaves_its_input_alone(self) -> None:
        tables = {"devices": {"count": 5}}

        with_assignments(tables, ["devices.count=7"])

        assert tables == {"devices": {"count": 5}}

    @pytest.mark.parametrize("assignment", ["", "rounds", "=3", ".a=3", "a.=3", "a..b=3"])
    def test_refuses_text_without_key_or_value(self, assignment: str) -> None:
        with raises("invalid-value", "--set"):
            with_assignments({}, [assignment])

    @pytest.mark.parametrize("rounds", [3, [{"kind": "identity"}]])
    def test_refuses_a_key_inside_a_value(self, rounds: object) -> None:
        with raises("wrong-type", "--set"):
            with_assignments({"rounds": rounds}, ["rounds.a=1"])
