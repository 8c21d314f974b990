"""Models rounded to float32, and permutations replaced by each device's own subsets."""

import numpy as np
import pytest
from support.samples import close_with, dense, first_plan, payloads_for, permutation_of, small

from comlad.rounds.plan import ServerState
from comlad_server.training.round import plan_round

OWN = "downlink.permutation=own"


def test_a_model_is_rounded_to_finite_float32_numbers() -> None:
    model = np.array([0.1, 1e-50, -1e300, 3.0, 1 / 3, -0.1])

    plan = plan_round(small("downlink.dtype=float32").method, ServerState(0, model))

    rounded = np.array([0.1, 0, -3.4028235e38, 3, 1 / 3, -0.1], np.float32)
    assert plan.model.tobytes() == rounded.astype(np.float64).tobytes()


def test_the_server_steps_from_its_own_unrounded_model() -> None:
    # The step is too small to change the model.
    prepared = small(
        "downlink.dtype=float32", "step.learning_rate=1e-300", "devices.byzantine=0", attack=None
    )
    state = ServerState(0, np.full(6, 0.1))
    plan = plan_round(prepared.method, state)

    replies = dict(enumerate(payloads_for(prepared, plan)))
    after, outcome = close_with(prepared, plan, state, replies)

    assert outcome.skipped is None
    assert after.model.tobytes() == state.model.tobytes()
    assert (plan.model != state.model).all()


class TestOwnSubsets:
    @pytest.mark.parametrize("load", [1, 2, 5])
    def test_follow_from_the_permutation(self, load: int) -> None:
        full = first_plan(small(f"coding.load={load}"))
        own = first_plan(small(f"coding.load={load}", OWN))

        assert own.permutation is None
        assert own.subsets is not None
        coding = small(f"coding.load={load}").experiment.coding
        expected = coding.subsets(full.tasks, permutation_of(full))
        assert own.subsets.tolist() == expected.tolist()

    def test_do_not_change_honest_messages(self) -> None:
        honest = small("devices.byzantine=0", attack=None)
        own = small("devices.byzantine=0", OWN, attack=None)

        sent = [dense(payload) for payload in payloads_for(honest, first_plan(honest))]
        also = [dense(payload) for payload in payloads_for(own, first_plan(own))]

        assert np.array(sent).tobytes() == np.array(also).tobytes()

    def test_replace_the_permutation_in_an_assignment(self) -> None:
        plan = first_plan(small(OWN))

        assignment = plan.assignment_for([4, 1])

        assert plan.subsets is not None
        assert assignment.permutation is None
        assert assignment.subsets is not None
        assert assignment.subsets.tolist() == plan.subsets[[4, 1]].tolist()
