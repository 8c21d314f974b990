"""Paths and bare names, and the check for paths that a peer chooses."""

import os
from pathlib import PurePosixPath

import pytest
from support.expected_errors import raises

from comlad.paths import is_path, peer_path

REFUSED = {
    "outside its directory": [
        "/a",
        "\\a",
        "C:\\a",
        "C:/a",
        "C:a",
        "//host/share/a",
        "\\\\host\\share\\a",
        "\\\\?\\C:\\a",
        "\\\\.\\pipe\\a",
        "..",
        "a/../../b",
        "..\\a",
    ],
    "no name": ["", ".", "./"],
    "characters": ["a\\b", "./C:a", "a/C:/b", "a.py:stream", "a*", "a\0", "a\n", "a\x9b", "\ud800"],
    "trailing dot or space": ["a.", "a ", ".. /a", ".../a"],
    "reserved": ["NUL", "con.py", "aux .tar.gz", "a/Com1/b", "LPT²", "CONIN$"],
}


@pytest.mark.parametrize(
    ("word", "on_posix", "on_windows"),
    [
        ("python", False, False),
        ("train.py", False, False),
        ("./train", True, True),
        ("bin/train", True, True),
        ("/train", True, True),
        # POSIX allows a backslash and a colon in a file name.
        (".\\train", False, True),
        ("C:\\bin\\train", False, True),
        ("C:train", False, True),
    ],
)
def test_a_path_has_a_directory_by_the_rules_of_this_system(
    word: str, on_posix: bool, on_windows: bool
) -> None:
    assert is_path(word) == (on_windows if os.name == "nt" else on_posix)


@pytest.mark.parametrize(
    "text",
    ["a.py", "pkg/a.py", "./Qwen2.5-0.5B", ".base", "my model (2)", "模型", "a..b", "config.py"],
)
def test_accepts_an_ordinary_relative_path(text: str) -> None:
    assert peer_path(text, subject="the file", fix="rename it") == PurePosixPath(text)


@pytest.mark.parametrize("text", [text for texts in REFUSED.values() for text in texts])
def test_states_the_problem_and_then_the_fix(text: str) -> None:
    with raises("invalid-value", "model") as caught:
        peer_path(text, subject="the file", fix="rename it", key="model")

    assert caught.match("^the file .* must stay inside its directory, .*; rename it$")
    assert str(caught.value).isprintable()
