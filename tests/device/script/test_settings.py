"""A saved state is refused if a value from before the loop has changed, unless that is accepted."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from support.expected_errors import raises
from support.notices import codes
from support.script_state import FACTS, Script
from support.scripts.undo_script import Loader

from comlad.errors import ComladError
from comlad_device.script.run_description import FactReader, RunConfig, RunDescription

Read = Callable[[FactReader], object]
CHANGES: list[tuple[Read, dict[str, Any], str]] = [
    (lambda reader: reader.read("run.rounds"), {"rounds": 20}, "rounds"),
    (lambda reader: reader.read("run.device_count"), {"device_count": 3}, "devices.count"),
    (lambda reader: RunConfig(reader)["rate"], {"config": {"rate": 2}}, "script.rate"),
    (lambda reader: dict(RunConfig(reader)), {"config": {"rate": 1, "new": 2}}, "script.new"),
]


def started(
    read: Read, facts: RunDescription, earlier: Script | None = None, **options: Any
) -> Script:
    reader = FactReader(facts)
    read(reader)
    state = {"rate": facts.config["rate"]}
    return Script(state, earlier, facts=facts, seen=reader.seen_before_loop, **options)


def after_one_round(read: Read) -> Script:
    script = started(read, FACTS)
    script.begin(0)
    script.update()
    return script


@pytest.mark.parametrize(("read", "change", "key"), CHANGES)
class TestChangedValue:
    def test_is_refused_even_if_a_different_value_is_accepted(
        self, read: Read, change: Any, key: str
    ) -> None:
        facts = replace(FACTS, **change)
        script = started(read, facts, after_one_round(read), accept_changes=["script.x"])

        with pytest.raises(ComladError, match=rf'accept_changes=\["{key}"\]'):
            script.begin(1)

    def test_is_refused_even_if_the_script_no_longer_reads_it(
        self, read: Read, change: Any, key: str
    ) -> None:
        script = started(lambda _: None, replace(FACTS, **change), after_one_round(read))

        with pytest.raises(ComladError, match=key):
            script.begin(1)

    def test_is_accepted_for_good_and_leaves_the_state_unchanged(
        self, read: Read, change: Any, key: str
    ) -> None:
        facts = replace(FACTS, **change)
        accepting = started(read, facts, after_one_round(read), accept_changes=[key])
        accepting.begin(1)
        accepting.update()

        later = started(read, facts, accepting)
        later.begin(2)
        later.update()

        assert later.state == {"rate": 1}
        assert not later.warnings
        with raises("mismatch", error=ComladError):  # a further change needs its own acceptance
            started(read, FACTS, later).begin(3)

    def test_needs_no_acceptance_if_it_was_not_read_before_the_loop(
        self, read: Read, change: Any, key: str
    ) -> None:
        script = started(read, replace(FACTS, **change), after_one_round(lambda _: None))

        assert script.begin(1), key


def test_refuses_an_unknown_name() -> None:
    with raises("unknown-name", "accept_changes"):
        Script({}, accept_changes=["run.rounds"])


def test_warns_once_if_the_saved_state_replaces_a_new_setting() -> None:
    first = Script({"rate": 0.05})
    first.begin(0)
    first.update()
    edited = Script({"rate": 0.5}, first)

    for round in (1, 2):
        edited.begin(round)
        edited.update(is_accepted=False)

    assert codes(edited.warnings) == ["setting-replaced-by-state"]
    assert "sets state['rate'] to 0.5 instead of 0.05" in edited.warnings[0].text


def test_the_random_start_of_a_loader_is_not_a_setting() -> None:
    first = Script({"loader": Loader()})
    first.begin(0)
    first.update()
    loader = Loader()
    loader.load_state_dict({"position": 7})  # like the seed of a StatefulDataLoader with workers
    restarted = Script({"loader": loader}, first)

    restarted.begin(1)

    assert not restarted.warnings


def test_the_refusal_says_that_a_scheduler_would_overwrite_the_new_rate() -> None:
    first = Script({"steps": 0}, seen={"run.rounds": "5"})
    first.begin(0)
    first.update()

    with pytest.raises(ComladError, match=r"replace any scheduler\.step\(\)"):
        Script({"steps": 0}, first).begin(1)
