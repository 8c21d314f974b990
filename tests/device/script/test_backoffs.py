from collections.abc import Sequence

import pytest
from support.notices import codes

from comlad_device.script._anchors import Anchors
from comlad_device.script._backoffs import UndoneBackoffs


def codes_after(failures: Sequence[float | None], *, initial: float = 8.0) -> list[str]:
    """Undo rounds that have changed a value from 8 to each of these; None is a success."""
    state = {"scale": 8.0}
    backoffs = UndoneBackoffs(Anchors("state", state, mismatch_fix=""))
    notices = []
    for value in failures:
        if value is None:
            backoffs.reset()
            continue
        state["scale"] = value
        failed = backoffs.numbers()
        state["scale"] = 8.0
        notices += backoffs.add_undo(failed, {"state['scale']": initial})
    return codes(notices)


@pytest.mark.parametrize("initial", [8.0, 2.0], ids=["constant", "grown"])
@pytest.mark.parametrize("failure_count", [3, 20])
def test_warns_once_about_a_repeated_backoff(failure_count: int, initial: float) -> None:
    assert codes_after([4.0] * failure_count, initial=initial) == ["undo-resets-backoff"]


@pytest.mark.parametrize(
    "failures",
    [[4.0, 4.0], [4.0, 4.0, None, 4.0], [8.0] * 5, [9.0] * 5, [7.0, 6.5, 7.2, 7.1], [0.0] * 5],
    ids=["two", "interrupted", "unchanged", "sum", "running average", "cleared"],
)
def test_ignores_other_changes(failures: list[float | None]) -> None:
    assert codes_after(failures) == []


def test_ignores_a_schedule_that_successful_rounds_have_lowered_too() -> None:
    assert codes_after([4.0] * 5, initial=32.0) == []
