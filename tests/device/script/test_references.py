"""A script that uses a reference from before a restoration is refused or warned."""

from collections.abc import Callable, Iterator
from itertools import cycle
from typing import Any

import numpy as np
import pytest
from scripts.undo_script import Loader
from support.notices import codes
from support.script_state import Script

from comlad.errors import ComladError


def undo_a_round(script: Script, train: Callable[[], object]) -> None:
    """Train two rounds, of which the server uses the first, and begin the third."""
    for round in range(2):
        script.begin(round)
        train()
        script.update(is_accepted=round == 0)
    assert script.begin(2)


@pytest.mark.parametrize("idle_rounds", [0, 2])
def test_refuses_an_update_from_the_old_iterator_of_a_loader(idle_rounds: int) -> None:
    loader = Loader()
    batches = iter(loader)
    script = Script({"loader": loader})
    undo_a_round(script, lambda: next(batches))
    for round in range(idle_rounds):
        script.update()
        script.begin(3 + round)

    next(batches)

    with pytest.raises(ComladError, match=r"if round\.restored: batches = iter\(loader\)"):
        script.update()


def test_a_renewed_iterator_continues_after_the_last_accepted_batch() -> None:
    loader = Loader()
    old_batches = iter(loader)
    script = Script({"loader": loader})
    undo_a_round(script, lambda: next(old_batches))

    assert next(iter(loader)) == 1
    script.update()
    assert not script.warnings


def shuffled(rng: np.random.Generator) -> Iterator[int]:
    while True:
        yield from rng.permutation(8)


def independent(rng: np.random.Generator) -> Iterator[float]:
    while True:
        yield rng.random()


@pytest.mark.parametrize(
    ("value", "iterate", "is_stale"),
    [
        (list(range(8)), iter, True),
        (list(range(8)), cycle, True),
        (np.arange(8), iter, True),
        (np.random.default_rng(0), shuffled, True),
        (np.random.default_rng(0), independent, False),
    ],
)
def test_warns_about_an_iterator_with_its_own_position(
    value: Any, iterate: Any, is_stale: bool
) -> None:
    batches = iterate(value)
    script = Script({"order": value})
    undo_a_round(script, lambda: next(batches))

    next(batches)
    script.update()

    assert codes(script.warnings) == (["iterator-over-restored-state"] if is_stale else [])


def test_a_renewed_generator_causes_no_warning() -> None:
    rng = np.random.default_rng(0)
    batches = shuffled(rng)
    script = Script({"rng": rng})
    undo_a_round(script, lambda: next(batches))

    batches = shuffled(rng)
    next(batches)
    script.update()

    assert not script.warnings


class Tracker:
    def __init__(self) -> None:
        self.counts = {"steps": 0}

    def state_dict(self) -> dict[str, int]:
        return self.counts

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.counts = state


@pytest.mark.parametrize("renews", [False, True])
def test_warns_about_a_write_to_a_replaced_dict(renews: bool) -> None:
    tracker = Tracker()
    counts = tracker.counts
    script = Script({"tracker": tracker})
    undo_a_round(script, lambda: None)

    if renews:
        counts = tracker.counts
    counts["steps"] += 1
    script.update()

    assert codes(script.warnings) == ([] if renews else ["stale-reference-into-state"])


@pytest.mark.torch
@pytest.mark.parametrize("holds_tensor", [False, True])
def test_an_optimizer_keeps_its_groups_but_not_its_tensors(holds_tensor: bool) -> None:
    import torch

    model = torch.nn.Sequential(torch.nn.Linear(1, 1))
    optimizer = torch.optim.Adam(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    group = optimizer.param_groups[0]
    held = []

    def train() -> None:
        model(torch.ones(1)).backward()
        optimizer.step()
        scheduler.step()
        held.append(scheduler.get_last_lr())
        if holds_tensor:
            held.append(optimizer.state[model[0].weight]["exp_avg"])

    script = Script({"objects": [optimizer, scheduler, model, torch.Generator()]}, model=model)
    undo_a_round(script, train)

    assert group is optimizer.param_groups[0]
    assert group["lr"] == pytest.approx(1e-4)
    train()
    script.update()
    assert codes(script.warnings) == (["stale-reference-into-state"] if holds_tensor else [])


class TestLoaderInNeverUndo:
    def test_its_old_iterator_is_refused_after_a_restart(self) -> None:
        first = Script(None, never_undo={"loader": Loader()})
        first.begin(0)
        first.update(is_accepted=False)
        loader = Loader()
        batches = iter(loader)
        restarted = Script(None, first, never_undo={"loader": loader})

        assert restarted.begin(1)
        next(batches)
        with pytest.raises(ComladError, match=r"never_undo\['loader'\] was restored"):
            restarted.update()

    def test_a_renewed_iterator_continues_after_an_undone_round(self) -> None:
        loader = Loader()
        batches = iter(loader)
        script = Script(None, never_undo={"loader": loader})

        undo_a_round(script, lambda: next(batches))

        assert next(iter(loader)) == 2
