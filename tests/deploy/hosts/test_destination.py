"""The entries of --hosts."""

import pytest

from comlad.errors import ConfigError
from comlad_deploy.hosts.destination import Destination, parse_hosts


@pytest.mark.parametrize(
    ("entry", "arguments", "python"),
    [
        ("gpu-1.example.org", ["--", "gpu-1.example.org"], None),
        ("me@example.org@10.0.0.2:2222", ["-p", "2222", "--", "me@example.org@10.0.0.2"], None),
        ("[fe80::1]:22=~/venv", ["-p", "22", "--", "fe80::1"], "~/venv"),
        ("a=/opt/conda/bin/python3.12", ["--", "a"], "/opt/conda/bin/python3.12"),
    ],
)
def test_splits_an_entry(entry: str, arguments: list[str], python: str | None) -> None:
    destination = Destination.parse(entry)

    assert destination.ssh_arguments == arguments
    assert destination.python == python


@pytest.mark.parametrize(
    "text",
    [
        "",
        "a,,b",
        "-v",
        "-v@a",
        "me@-v",
        "a b",
        "a=-c",
        "a=x;y",
        "a=$x",
        "a=",
        "../a",
        "a:b",
        "a,a=b",
    ],
)
def test_refuses_options_shell_syntax_paths_and_repetitions(text: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        parse_hosts(text)

    assert refusal.value.key == "--hosts"


def test_allows_spaces_after_commas() -> None:
    assert parse_hosts("a, b:22") == ("a", "b:22")
