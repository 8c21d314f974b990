from pathlib import Path

import pytest
from support.expected_errors import raises

from comlad.config import read_toml, with_assignments


class TestReadToml:
    def test_reads_a_file(self, tmp_path: Path) -> None:
        path = tmp_path / "my.toml"
        path.write_text("name = 'β'\n[devices]\ncount = 3\n", "utf-8")

        assert read_toml(path) == {"name": "β", "devices": {"count": 3}}

    @pytest.mark.parametrize(
        ("content", "reason"),
        [
            (None, "exist"),
            (b"name = '\xff'", "utf-8"),
            (b"rounds = 3\nname =\n", "line 2, column 7"),
            (b"seed = " + b"9" * 5000, "limit"),
        ],
    )
    def test_names_the_file_and_the_reason(
        self, tmp_path: Path, content: bytes | None, reason: str
    ) -> None:
        path = tmp_path / "my.toml"
        if content is not None:
            path.write_bytes(content)

        with raises("unreadable") as caught:
            read_toml(path)

        assert str(caught.value).startswith(str(path))
        assert reason in str(caught.value)
        assert "\n" not in str(caught.value)


class TestWithAssignments:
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
