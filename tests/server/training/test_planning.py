"""The plan of a round and its random draws."""

import numpy as np
import pytest
from support.reply_samples import shared_run
from support.samples import (
    close_with,
    first_plan,
    initial_state,
    payloads_for,
    permutation_of,
    small,
)

from comlad.rounds.plan import RoundPlan, ServerState
from comlad_server.training.round import plan_round

pytestmark = pytest.mark.central


def test_starts_from_zero() -> None:
    state = initial_state(shared_run())

    assert state.round == 0
    assert state.model.tolist() == [0.0] * 6


def test_gives_every_device_a_task_and_a_subset() -> None:
    plan = first_plan(shared_run())

    assert sorted(plan.tasks.tolist()) == list(range(5))
    assert sorted(permutation_of(plan).tolist()) == list(range(5))


def test_has_the_round_and_the_model() -> None:
    model = np.arange(6.0)

    plan = plan_round(shared_run().method, ServerState(41, model))

    assert plan.round == 41
    assert plan.model.tobytes() == model.tobytes()


def test_depends_on_the_seed_and_the_round_alone() -> None:
    first = plan_round(shared_run().method, ServerState(2, np.zeros(6)))
    second = plan_round(small("step.learning_rate=1").method, ServerState(2, np.ones(6)))

    assert first.tasks.tolist() == second.tasks.tolist()
    assert permutation_of(first).tolist() == permutation_of(second).tolist()
    assert first.plan_id == second.plan_id


@pytest.mark.long
def test_is_different_in_every_round_and_for_every_seed() -> None:
    numbers = {
        plan_round(small(f"seed={seed}").method, ServerState(round, np.zeros(6))).plan_id
        for seed in range(5)
        for round in range(20)
    }

    assert len(numbers) == 100
    assert all(0 <= number < 2**32 for number in numbers)


def test_has_a_common_mask_key_only_for_a_common_mask() -> None:
    own = first_plan(shared_run())
    common = first_plan(shared_run("compressor.index=common"))

    assert own.common_mask_key == b""
    assert len(common.common_mask_key) == 16
    # The key is drawn last, so it does not shift the other draws.
    assert common.plan_id == own.plan_id
    assert common.tasks.tolist() == own.tasks.tolist()
    assert permutation_of(common).tolist() == permutation_of(own).tolist()


def test_draws_a_new_key_in_every_round() -> None:
    prepared = shared_run("compressor.index=common")

    keys = {
        plan_round(prepared.method, ServerState(round, np.zeros(6))).common_mask_key
        for round in range(20)
    }

    assert len(keys) == 20


def test_assigns_a_process_the_tasks_of_its_devices() -> None:
    plan = first_plan(shared_run())

    assignment = plan.assignment_for([4, 1])

    assert assignment.tasks.tolist() == [plan.tasks[4], plan.tasks[1]]
    assert assignment.plan_id == plan.plan_id
    assert assignment.permutation is not None
    assert assignment.permutation.tolist() == permutation_of(plan).tolist()
    assert assignment.common_mask_key == plan.common_mask_key


@pytest.mark.parametrize("kind", ["byz-dasha-page", "byz-vr-marina"])
class TestFullRounds:
    """The probability is so small that no full round is drawn at random."""

    def after(self, kind: str, *accepted: bool) -> RoundPlan:
        """The plan after rounds in which the replies of all devices are accepted, or of none."""
        prepared = shared_run(
            "devices.byzantine=0", f'estimator={{kind="{kind}", probability=1e-9}}'
        )
        state = initial_state(prepared)
        for all_accepted in accepted:
            plan = plan_round(prepared.method, state)
            payloads = dict(enumerate(payloads_for(prepared, plan))) if all_accepted else {}
            state, outcome = close_with(prepared, plan, state, payloads)
            assert (outcome.skipped is None) == all_accepted
        return plan_round(prepared.method, state)

    def test_include_the_first_round(self, kind: str) -> None:
        assert self.after(kind).full_round

    def test_are_repeated_until_one_is_not_skipped(self, kind: str) -> None:
        assert self.after(kind, False).full_round
        assert self.after(kind, False, False).full_round

    def test_end_after_the_first_accepted_replies(self, kind: str) -> None:
        assert not self.after(kind, True).full_round
        assert not self.after(kind, False, True).full_round
        assert not self.after(kind, True, False).full_round
