from dataclasses import fields

import pytest
from docs.site.docstrings import parameter_meanings

from comlad.errors import ConfigError
from comlad_cli.output.listing import REGISTRIES, list_components

PARTS = [part for registry in REGISTRIES.values() for part in registry.builtin.values()]


@pytest.mark.parametrize("part", PARTS, ids=lambda part: part.__name__)
def test_every_part_has_a_summary_line_and_documents_its_parameters(part: type) -> None:
    first, *_ = (part.__doc__ or "").split("\n\n")

    assert "\n" not in first
    assert first.endswith(".")
    assert list(parameter_meanings(part)) == [field.name for field in fields(part)]


@pytest.mark.long
@pytest.mark.parametrize("family", [None, "profiles"])
def test_lists_the_link_profiles(family: str | None, capsys: pytest.CaptureFixture[str]) -> None:
    list_components(family, as_json=False)

    assert "1.5mbit down, 384kbit up, 50 ms round trip" in capsys.readouterr().out


def test_gives_each_component_one_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")

    list_components("problems", as_json=False)

    _, *lines = capsys.readouterr().out.partition("\n\n")[0].splitlines()
    assert [line.split()[0] for line in lines] == REGISTRIES["problems"].kinds()
    assert max(len(line) for line in lines) <= 80


@pytest.mark.parametrize("names", [("sign-flip", None), ("attacks", "sign-flip")])
def test_shows_the_parameters_of_a_named_component(
    names: tuple[str, str | None], capsys: pytest.CaptureFixture[str]
) -> None:
    list_components(*names, as_json=False)

    assert "factor = -2.0" in capsys.readouterr().out


def test_explains_an_alias_without_its_family() -> None:
    with pytest.raises(ConfigError, match="softmax-regression"):
        list_components("classification", as_json=False)
