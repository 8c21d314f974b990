"""An unused round is undone, except for `never_undo` and for the batches of a failed round."""

import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scripts.undo_script import Loader
from support.expected_errors import raises
from support.notices import codes
from support.script_state import Script

from comlad.errors import ComladError, ConfigError
from comlad_device.script import ScriptNotes
from comlad_device.storage.kept_states import KeptStates

DRAWS = np.random.default_rng(0).random(5).tolist()


def started(earlier: Script | None = None) -> Script:
    return Script({"rng": np.random.default_rng(0), "momentum": np.zeros(1)}, earlier)


def draw(script: Script, round: int) -> int:
    """Begin a round, and return the index of its random number."""
    script.begin(round)
    return int(DRAWS.index(script.state["rng"].random()))


class TestFailedRound:
    @pytest.mark.parametrize("restarts", [False, True])
    @pytest.mark.parametrize("failed_round", [0, 1])
    def test_keeps_its_random_numbers_but_not_its_momentum(
        self, restarts: bool, failed_round: int
    ) -> None:
        script = started()
        for round in range(failed_round):
            draw(script, round)
            script.update()
        draw(script, failed_round)
        script.state["momentum"] += np.nan
        script.fail()

        script = started(script) if restarts else script

        assert draw(script, failed_round + 1) == failed_round + 1
        assert script.state["momentum"] == 0

    @pytest.mark.parametrize("generator", [random.Random(0), np.random.RandomState(0)])
    def test_moves_every_kind_of_generator_on(self, generator: Any) -> None:
        script = Script([generator])
        script.begin(0)
        first = generator.random()
        script.fail()

        assert script.begin(1)
        assert generator.random() != first

    def test_is_repeated_exactly_by_a_resumed_server(self) -> None:
        script = started()
        for round in range(3):
            draw(script, round)
            script.fail()

        script = started(script)

        assert draw(script, 2) == 2
        assert draw(script, 1) == 1
        assert draw(started(script), 3) == 1  # the repeated rounds no longer count as failed

    def test_an_exception_is_repeated_once_and_then_explained(self) -> None:
        script = None
        draws = []
        for _ in range(3):
            script = started(script)
            draws.append(draw(script, 0))
            script.keeper.script_raised()

        assert draws == [0, 0, 1]
        assert script is not None
        assert codes(script.warnings) == ["failure-repeats-from-state"]

    def test_a_repeated_nan_is_not_blamed_on_the_learning_rate(self) -> None:
        script = started()
        script.begin(0)
        script.fail()
        script.begin(1)

        assert "learning rate" not in script.keeper.non_finite_advice()
        script.update()
        script.begin(2)
        assert "learning rate" in script.keeper.non_finite_advice()

    @pytest.mark.parametrize("position", [0, np.zeros(1, int)])
    def test_stops_a_script_whose_counter_is_undone_again_and_again(self, position: Any) -> None:
        script = Script({"position": position})
        for round in range(5):
            script.begin(round)
            script.fail()
            script.state["position"] += 1

        with pytest.raises(ComladError, match=r"reset state\['position'\].*never_undo="):
            script.begin(5)

    @pytest.mark.parametrize("queue", [[1, 2], ["a.csv", "b.csv"], ["a.csv"]])
    def test_stops_a_script_whose_queue_is_undone_again_and_again(self, queue: list[Any]) -> None:
        script = Script({"queue": queue})
        for round in range(5):
            script.begin(round)
            queue.pop()
            script.fail()

        with pytest.raises(ComladError, match=r"reset state\['queue'\].*never_undo="):
            script.begin(5)

    def test_a_script_may_skip_any_number_of_rounds_without_training(self) -> None:
        script = Script({"steps": 0, "rng": np.random.default_rng(0)})
        for round in range(20):
            script.begin(round)
            script.state["rng"].random()
            script.fail()

        assert not script.warnings


def test_an_update_that_the_server_does_not_use_is_undone_completely() -> None:
    script = started()
    assert not script.begin(0)
    script.update()
    assert not script.begin(1)
    script.state["rng"].random()
    script.update(is_accepted=False)

    assert script.begin(2)
    assert script.state["rng"].random() == DRAWS[0]


class StepAccountant:
    def __init__(self) -> None:
        self.steps = 0

    def state_dict(self) -> dict[str, int]:
        return {"steps": self.steps}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.steps = state["steps"]


class TestNeverUndo:
    def test_survives_unused_and_failed_rounds_restarts_and_a_changed_state(self) -> None:
        spent: dict[str, Any] = {"accountant": StepAccountant()}
        script = Script(None, never_undo=spent)
        for round in range(3):
            script.begin(round)
            spent["accountant"].steps += 1
            if round == 2:
                script.fail()
            else:
                script.update(is_accepted=False)

        restarted: dict[str, Any] = {"accountant": StepAccountant(), "added": 7}
        Script({"new": np.zeros(1)}, script, never_undo=restarted).begin(0)

        assert restarted["accountant"].steps == 3
        assert restarted["added"] == 7

    def test_an_accountant_in_the_state_is_refused(self) -> None:
        wrapper: Any = type("Trainer", (), {"state_dict": dict, "load_state_dict": None})()
        wrapper.accountant = StepAccountant()

        for value in (wrapper.accountant, wrapper):
            with pytest.raises(ConfigError, match="from state= to never_undo="):
                Script({"privacy": [value]})

    @pytest.mark.parametrize("generator", [random.Random(0), np.random.default_rng(0)])
    def test_a_generator_in_the_state_of_a_private_script_is_refused(self, generator: Any) -> None:
        with pytest.raises(ConfigError, match="the same noise could be sent twice"):
            Script({"noise": generator}, never_undo={"accountant": StepAccountant()})

        Script(None, never_undo={"accountant": StepAccountant(), "noise": generator})

    def test_a_value_that_is_also_in_the_state_is_refused(self) -> None:
        rng = np.random.default_rng()

        with raises("wrong-type", "never_undo"):
            Script({"rng": rng}, never_undo={"noise": rng})

    @pytest.mark.parametrize("has_old_copy", [False, True])
    def test_values_that_are_older_than_the_state_are_refused(self, has_old_copy: bool) -> None:
        script = Script(None, never_undo={"steps": 0})
        for round in range(2):
            old_copy = script.notes.in_memory()
            script.begin(round)
            script.update()
        script.notes = old_copy if has_old_copy else ScriptNotes()

        with raises("mismatch", "never_undo"):
            Script(None, script, never_undo={"steps": 0}).begin(2)

    def test_a_deleted_file_is_written_again_before_the_device_exits(self, tmp_path: Path) -> None:
        ScriptNotes(tmp_path).save("never-undo", np.ones(3, np.uint8))
        states = KeptStates(tmp_path)
        states.script_notes = ScriptNotes(tmp_path)
        states.script_notes.vectors()
        shutil.rmtree(tmp_path / "notes")

        states.close()

        assert ScriptNotes(tmp_path).vectors()[0].tolist() == [1, 1, 1]

    def test_a_damaged_file_is_refused(self, tmp_path: Path) -> None:
        script = Script(None)
        ScriptNotes(tmp_path).save("never-undo", np.zeros(3, np.uint8))
        script.notes = ScriptNotes(tmp_path)

        with raises("mismatch", "never_undo"):
            Script(None, script, never_undo={"steps": 0})

    @pytest.mark.torch
    def test_a_generator_in_the_state_is_refused_once_opacus_trains_the_model(self) -> None:
        import torch

        model = torch.nn.Linear(1, 1)
        script = Script({"rng": torch.default_generator}, model=model)
        script.begin(0)
        vars(model.weight)["summed_grad"] = None  # as DPOptimizer does

        with pytest.raises(ConfigError, match="the same noise could be sent twice"):
            script.update()
        assert not script.accepted


def undo_a_round(script: Script, train: Callable[[], object]) -> None:
    """Train two rounds, of which the server uses the first, and begin the third."""
    for round in range(2):
        script.begin(round)
        train()
        script.update(is_accepted=round == 0)
    assert script.begin(2)


def test_a_renewed_iterator_continues_after_the_last_accepted_batch() -> None:
    loader = Loader()
    old_batches = iter(loader)
    script = Script({"loader": loader})
    undo_a_round(script, lambda: next(old_batches))

    assert next(iter(loader)) == 1


def test_a_loader_in_never_undo_continues_after_an_undone_round() -> None:
    loader = Loader()
    batches = iter(loader)
    script = Script(None, never_undo={"loader": loader})

    undo_a_round(script, lambda: next(batches))

    assert next(iter(loader)) == 2


@pytest.mark.torch
def test_an_optimizer_keeps_its_parameter_groups() -> None:
    import torch

    model = torch.nn.Sequential(torch.nn.Linear(1, 1))
    optimizer = torch.optim.Adam(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    group = optimizer.param_groups[0]

    def train() -> None:
        model(torch.ones(1)).backward()
        optimizer.step()
        scheduler.step()

    script = Script({"objects": [optimizer, scheduler, model, torch.Generator()]}, model=model)
    undo_a_round(script, train)

    assert group is optimizer.param_groups[0]
    assert group["lr"] == pytest.approx(1e-4)
