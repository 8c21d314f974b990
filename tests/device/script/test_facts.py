"""A script's view of its run stays current, or its update is refused."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from comlad_device.script.run_description import FactReader, RunConfig, RunDescription

FIRST = RunDescription(
    "0" * 32, "first", rounds=4, device_count=2, config={"lr": 1, "sizes": [1, 2]}
)


def after_change(read: Callable[[RunConfig], object], config: dict[str, Any]) -> FactReader:
    """A reader whose script has read its settings in the first round, and which is then resumed."""
    reader = FactReader(FIRST)
    reader.update(FIRST)
    read(RunConfig(reader))
    reader.update(replace(FIRST, name="renamed", config=FIRST.config | config))
    return reader


@pytest.mark.parametrize(
    ("read", "change"),
    [
        (lambda config: config["lr"], {"lr": 2}),
        (lambda config: config["lr"], {"lr": True}),
        (lambda config: config["sizes"][0], {"sizes": [3, 2]}),
        (lambda config: config.get("epochs", 1), {"epochs": 2}),
        (lambda config: "epochs" in config, {"epochs": 2}),
        (dict, {"lr": 2}),
        (dict, {"epochs": 2}),
    ],
)
def test_a_changed_value_is_outdated_until_it_is_read_again(read: Any, change: Any) -> None:
    reader = after_change(read, change)
    assert next(iter(change)) in str(reader.outdated_reason())

    read(RunConfig(reader))

    assert reader.outdated_reason() is None


def test_a_value_from_before_the_loop_stays_outdated_even_if_it_is_read_again() -> None:
    reader = FactReader(FIRST)
    config = RunConfig(reader)
    assert config["lr"] == 1

    reader.update(replace(FIRST, config={"lr": 2}))

    assert config["lr"] == 2
    assert "from 1 to 2, but the script has used the old value" in str(reader.outdated_reason())


@pytest.mark.parametrize("read", [repr, lambda config: config["sizes"]])
def test_a_value_that_was_never_read_may_change(read: Any) -> None:
    reader = after_change(read, {"lr": 2})

    assert reader.outdated_reason() is None


@pytest.mark.parametrize("name", ["rounds", "device_count"])
def test_the_numbers_of_rounds_and_devices_can_be_outdated(name: str) -> None:
    reader = FactReader(FIRST)
    reader.read(f"run.{name}")
    changes: dict[str, Any] = {name: 12}

    reader.update(replace(FIRST, **changes))

    assert f"run.{name} has changed from" in str(reader.outdated_reason())


def test_the_settings_cannot_be_modified() -> None:
    config = RunConfig(FactReader(FIRST))

    config["sizes"].append(3)
    with pytest.raises(TypeError, match="does not support item assignment"):
        config["lr"] = 2  # type: ignore[index]

    assert config == {"lr": 1, "sizes": [1, 2]}


def test_a_missing_key_names_a_similar_one() -> None:
    with pytest.raises(KeyError, match=r"run.config has no key 'size' \(did you mean 'sizes'"):
        RunConfig(FactReader(FIRST))["size"]
