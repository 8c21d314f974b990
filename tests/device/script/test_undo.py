"""An unused round is undone, except for `never_undo` and for the batches of a failed round."""

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from support.expected_errors import raises
from support.script_state import Script
from support.scripts.undo_script import Loader

from comlad.errors import ComladError, ConfigError
from comlad_device.script._anchors import is_data_loader
from comlad_device.script._communicator import Communicator
from comlad_device.script._never_undo import NeverUndone
from comlad_device.script._undo import StateKeeper
from comlad_device.script.notes import NoteSender, ScriptNotes

DRAWS = np.random.default_rng(0).random(5).tolist()


def started(earlier: Script | None = None) -> Script:
    return Script({"rng": np.random.default_rng(0), "momentum": np.zeros(1)}, earlier)


def draw(script: Script, round: int) -> int:
    """Begin a round, and return the index of its random number."""
    script.begin(round)
    return int(DRAWS.index(script.state["rng"].random()))


class Expected(NamedTuple):
    """The reference model of a script's state before a round."""

    round: int = 0
    used_rounds: tuple[int, ...] = ()
    draws: int = 0


@pytest.mark.parametrize("seed", range(3))
def test_only_used_rounds_count_and_never_undo_counts_all(seed: int) -> None:
    rng = random.Random(seed)
    numbers = random.Random(0)
    draws = [numbers.random() for _ in range(40)]

    def start(earlier: Script | None) -> tuple[Script, dict[str, int]]:
        spent = {"bodies": 0}
        state = {"rounds": [], "sum": np.zeros(1), "rng": random.Random(0)}
        return Script(state, earlier, never_undo=spent), spent

    script, spent = start(None)
    now = Expected()
    checkpoint = now, script.accepted
    is_restored = False
    for bodies in range(40):
        assert script.begin(now.round) == is_restored
        state = script.state
        assert state["rounds"] == [str(round) for round in now.used_rounds]
        assert state["sum"] == sum(now.used_rounds)
        assert state["rng"].random() == draws[now.draws]
        assert spent["bodies"] == bodies
        state["rounds"].append(str(now.round))
        state["sum"] += now.round
        spent["bodies"] += 1

        outcome = rng.choice(["used", "used", "used", "unused", "repeated", "failed"])
        if outcome == "failed":
            script.fail()
            now = Expected(now.round + 1, now.used_rounds, now.draws + 1)
        elif outcome == "used":
            script.update()
            now = Expected(now.round + 1, (*now.used_rounds, now.round), now.draws + 1)
        else:
            script.update(is_accepted=False)
            now = now._replace(round=now.round + (outcome == "unused"))
        is_restored = outcome != "used"

        event = rng.choice([None, None, None, "checkpoint", "server restarts", "script restarts"])
        if event == "checkpoint":
            checkpoint = now, script.accepted
        elif event == "server restarts":
            now, script.accepted = checkpoint
            is_restored = True
        elif event == "script restarts":
            script, spent = start(script)
            is_restored = True


class TestFailedRound:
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

    def test_an_exception_is_repeated_once(self) -> None:
        script = None
        draws = []
        for _ in range(3):
            script = started(script)
            draws.append(draw(script, 0))
            script.keeper.script_raised()

        assert draws == [0, 0, 1]

    @pytest.mark.parametrize("has_position", [False, True])
    def test_moves_a_restarted_script_away_from_its_initial_state_only_if_it_has_positions(
        self, has_position: bool
    ) -> None:
        state = [Loader()] if has_position else []
        script = Script(state)
        script.begin(0)
        script.fail()

        assert Script(state, script).begin(1) == has_position

    def test_only_the_counters_of_the_latest_failure_can_stop_a_script(self) -> None:
        script = Script({"steps": 0})
        script.begin(0)
        script.state["steps"] = 1
        script.update()
        for round in range(1, 6):
            script.begin(round)
            script.fail()
        checkpoint = script.accepted

        script = Script({"steps": 0}, script)
        script.begin(6)  # a restart changes the counter too
        script.update()
        script.begin(7)
        script.state["steps"] = 2
        script.fail()
        script.begin(8)
        script.update()
        script.accepted = checkpoint

        assert script.begin(6)

    def test_a_script_without_a_state_saves_nothing(self) -> None:
        script = Script(None)
        for round in range(2):
            assert not script.begin(round)
            script.fail()
        script.begin(2)
        script.update()

        assert not script.accepted
        assert not any(len(note) for note in script.notes.vectors())

    @pytest.mark.parametrize("moment", ["before the loop", "after an update", "after a skip"])
    def test_an_exception_outside_a_running_round_is_not_a_further_failure(
        self, moment: str
    ) -> None:
        script = started()
        if moment != "before the loop":
            script.begin(0)
        if moment == "after an update":
            script.update(is_accepted=False)
        elif moment == "after a skip":
            script.fail()
        notes = script.notes.vectors()

        script.keeper.script_raised()

        np.testing.assert_equal(script.notes.vectors(), notes)

    @pytest.mark.parametrize("ranks", [1, 2])
    def test_an_exception_after_a_failed_round_counts_unless_there_are_several_ranks(
        self, ranks: int
    ) -> None:
        script = started()
        script.begin(0)
        script.fail()
        script.begin(1)
        script.size = ranks
        notes = [note.tobytes() for note in script.notes.vectors()]

        script.keeper.script_raised()

        is_recorded = [note.tobytes() for note in script.notes.vectors()] != notes
        assert is_recorded == (ranks == 1)

    def test_a_resumed_server_repeats_a_round_that_has_raised_as_the_first_time(self) -> None:
        script = started()
        draw(script, 1)
        script.keeper.script_raised()

        script = started(script)
        draw(script, 0)
        script.update(is_accepted=False)

        assert draw(script, 2) == 0

    def test_the_positions_of_a_different_script_are_ignored(self) -> None:
        script = started()
        draw(script, 0)
        script.fail()

        assert draw(Script({"rng": np.random.default_rng(0)}, script), 1) == 0

    def test_floats_and_arrays_are_not_counters(self) -> None:
        state: dict[str, Any] = {"loss": 0.0, "mean": np.zeros(1), "counts": np.zeros(2, int)}
        script = Script(state)
        for round in range(5):
            script.begin(round)
            for name in state:
                state[name] += 1
            script.fail()

        assert script.begin(5)

    def test_a_skip_is_not_a_repeated_exception(self) -> None:
        script = started()
        for _ in range(3):  # the server repeats the round
            assert draw(script, 0) == 0
            script.fail()

    def test_a_counter_that_an_unused_update_has_changed_does_not_stop_the_script(self) -> None:
        script = Script({"steps": 0})
        for round in range(5):
            script.begin(round)
            script.fail()
        script.begin(5)
        script.state["steps"] += 1
        script.update(is_accepted=False)

        assert script.begin(6)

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


def test_an_evaluation_after_the_update_gets_its_own_snapshot() -> None:
    script = Script({"steps": 0})
    script.begin(0)
    script.update()
    script.state["steps"] = 1
    script.update()
    script.state["steps"] = 2
    script.keeper.end_body()  # no further snapshot is due
    assert not script.keeper.is_snapshot_due
    restarted = Script({"steps": 0}, script)

    restarted.begin(1)

    assert restarted.state == {"steps": 1}


def test_a_snapshot_follows_only_an_update_and_never_undo_precedes_it() -> None:
    script = Script({}, never_undo={"steps": 0})
    script.begin(0)
    assert script.sent == []

    script.update()
    assert script.sent == ["note", "snapshot"]

    script.begin(1)
    script.fail()
    script.keeper.end_body()
    assert script.sent.count("snapshot") == 1


def test_the_signature_stays_the_same_so_that_an_upgrade_keeps_saved_states() -> None:
    script = Script({"c": np.zeros(2)})

    script.begin(0)
    script.update()

    assert "script-6897f5e06687f61e-0" in script.accepted


@pytest.mark.parametrize(
    ("bases", "methods", "is_loader"),
    [
        ((), ["__iter__"], True),
        ((), ["__next__"], True),
        ((), [], False),
        ((dict,), [], False),
        ((), ["__iter__", "parameters"], False),  # like nn.Sequential
    ],
)
def test_only_an_iterable_that_is_not_a_collection_counts_as_a_loader(
    bases: tuple[type, ...], methods: list[str], is_loader: bool
) -> None:
    kind = type("Stateful", bases, dict.fromkeys([*methods, "state_dict", "load_state_dict"]))

    assert is_data_loader(kind()) == is_loader


def test_a_second_loop_does_not_change_the_initial_state() -> None:
    script = Script({"steps": 0})
    script.begin(0)
    script.state["steps"] = 1
    script.update(is_accepted=False)

    script.keeper.begin_loop({})
    script.begin(1)

    assert script.state == {"steps": 0}


def joined(state: Any) -> StateKeeper:
    """The keeper of a script that has not reached its loop yet."""
    keeper = StateKeeper(
        Communicator(),
        {"w": np.zeros(1)},
        keep_local=[],
        state=state,
        never_undo=None,
        accept_changes=(),
        warn=print,
    )
    keeper.welcome(NoteSender(Communicator(), ScriptNotes().vectors()))
    return keeper


class StepAccountant:
    def __init__(self) -> None:
        self.steps = 0

    def state_dict(self) -> dict[str, int]:
        return {"steps": self.steps}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.steps = state["steps"]


class Unsaveable(StepAccountant):
    def state_dict(self) -> dict[str, Any]:
        return {"schedule": lambda: None}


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

    def test_is_saved_when_a_round_fails_and_again_when_its_body_ends(self) -> None:
        def saved_steps() -> int:
            restarted = {"steps": 0}
            Script(None, script, never_undo=restarted)
            return restarted["steps"]

        spent = {"steps": 0}
        script = Script(None, never_undo=spent)
        script.begin(0)
        spent["steps"] = 1
        script.fail()
        assert saved_steps() == 1

        spent["steps"] = 2
        script.begin(1)
        assert saved_steps() == 2

    def test_a_restart_renews_the_iterators_even_before_any_update_is_used(self) -> None:
        script = Script(None, never_undo={"steps": 0})
        assert not script.begin(0)
        script.update(is_accepted=False)

        assert Script(None, script, never_undo={"steps": 0}).begin(1)

    @pytest.mark.parametrize("values", [[], {"holder": Unsaveable()}], ids=["list", "no pickle"])
    def test_must_be_a_dict_that_can_be_saved(self, values: Any) -> None:
        with raises("wrong-type", "never_undo"):
            Script(None, never_undo=values)

    def test_may_gain_an_object_before_the_loop_but_not_inside_it(self) -> None:
        spent: dict[str, Any] = {}
        values = NeverUndone(spent)
        spent["early"] = StepAccountant()
        values.begin(NeverUndone(None).anchors)
        values.capture()

        spent["late"] = StepAccountant()

        with raises("wrong-type", "never_undo"):
            values.capture()

    def test_an_undone_round_leaves_its_values_untouched(self) -> None:
        spent: dict[str, Any] = {}
        script = Script(None, never_undo=spent)
        added = spent["added"] = [1]

        undo_a_round(script, train=lambda: None)

        assert spent["added"] is added

    def test_may_be_removed_from_a_script(self) -> None:
        script = Script({"steps": 0}, never_undo={"spent": np.zeros(1)})
        script.begin(0)
        script.state["steps"] = 1
        script.update()
        notes = script.notes.vectors()
        edited = Script({"steps": 0}, script)

        edited.begin(1)
        edited.update()

        assert edited.state == {"steps": 1}
        np.testing.assert_equal(edited.notes.vectors(), notes)

    def test_one_rank_suffices_to_make_all_ranks_save(self, monkeypatch: Any) -> None:
        monkeypatch.setattr(Script, "exchange", lambda _, own: [own, ("other rank", True)])
        script = Script(None)

        script.begin(0)
        script.update()

        assert script.accepted
        assert len(script.notes.vectors()[0])

    @pytest.mark.parametrize("moment", ["join", "loop"])
    def test_an_accountant_is_refused_as_early_as_possible(self, moment: str) -> None:
        state: dict[str, Any] = {}
        keeper = joined(state) if moment == "loop" else None
        state["accountant"] = StepAccountant()

        with raises("conflict", "state"):
            joined(state) if keeper is None else keeper.begin_loop({})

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
        for round in range(2 if has_old_copy else 1):
            old_copy = script.notes.in_memory()
            script.begin(round)
            script.update()
        script.notes = old_copy if has_old_copy else ScriptNotes()

        with raises("mismatch", "never_undo"):
            Script(None, script, never_undo={"steps": 0}).begin(2)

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


@pytest.mark.torch
def test_an_optimizer_that_is_added_before_the_loop_must_train_the_model() -> None:
    import torch

    state: dict[str, Any] = {}
    keeper = joined(state)
    state["optimizer"] = torch.optim.SGD(torch.nn.Linear(2, 3).parameters())

    with raises("missing", "state"):
        keeper.begin_loop({})
