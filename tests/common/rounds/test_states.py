"""The state from which a device continues, after a round and after a restart."""

import zlib
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from support.samples import dense_payload, first_plan, small

from comlad.algorithms.estimators import Plain, StateVectors, fingerprint
from comlad.algorithms.estimators._error_feedback import Ef21
from comlad.algorithms.estimators._unbiased import WorkerMomentum
from comlad.rounds.plan import Assignment, LastAccepted, ServerState
from comlad.rounds.stages.method import StateLayout
from comlad.rounds.states import DeviceState, DeviceStates, StateHistory, states_after_round

DEVICES = (3, 1)
NO_REPLY = LastAccepted()
STATELESS = StateLayout(Plain(), None)
STATEFUL = StateLayout(Ef21(), None)
FIRST = first_plan(small()).assignment_for(DEVICES)


def assignment(round: int, *last_accepted: LastAccepted) -> Assignment:
    return replace(FIRST, round=round, last_accepted=last_accepted or None)


def vector(value: float) -> StateVectors:
    return {"estimate": np.array([float(value)])}


def accepted(round: int, state: StateVectors) -> LastAccepted:
    """The last accepted reply was to this round, and the server has kept this state since.

    Round −1: no reply was accepted.
    """
    if round < 0:
        return NO_REPLY
    checksum = fingerprint(state, ("estimate",))
    assert checksum is not None
    return LastAccepted(round + 1, checksum)


def reply(
    history: StateHistory, round: int, last_accepted: Sequence[LastAccepted], *checkpoints: int
) -> None:
    """Add a round: the estimator state of each device after it is the round's number."""
    own = assignment(round, *last_accepted)
    states, lost = history.states_before(own, DEVICES, STATEFUL)
    assert not lost
    after = {device: DeviceState(vector(round), vector(-round)) for device in DEVICES}
    history.add(own, DEVICES, STATEFUL, states, after, checkpoints=checkpoints)


def history_of(rounds: int, *checkpoints: int) -> StateHistory:
    """After replies to rounds 0, 1, …, which were all accepted."""
    history = StateHistory()
    for round in range(rounds):
        reply(history, round, 2 * [accepted(round - 1, vector(round - 1))], *checkpoints)
    return history


def before(
    history: StateHistory, round: int, *last_accepted: LastAccepted
) -> tuple[list[float | None], tuple[int, ...]]:
    """The estimator states from which the devices continue, and the slots of lost ones."""
    states, lost = history.states_before(assignment(round, *last_accepted), DEVICES, STATEFUL)
    estimators = [states[d].estimator if d in states else {} for d in DEVICES]
    return [float(state["estimate"][0]) if state else None for state in estimators], lost


def kept_rounds(history: StateHistory) -> list[int]:
    """The rounds of `history_of` whose resulting states are still known."""
    replies = {round: accepted(round, vector(round)) for round in range(20)}
    return [round for round, last in replies.items() if history.final_state(3, last, STATEFUL)]


class TestStateHistory:
    def test_is_empty_before_the_first_round(self) -> None:
        assert before(StateHistory(), 0, NO_REPLY, NO_REPLY) == ([None, None], ())
        assert StateHistory().states_before(assignment(0), DEVICES, STATELESS) == ({}, ())

    def test_reports_a_device_whose_state_is_lost(self) -> None:
        last = accepted(4, vector(4))

        assert before(StateHistory(), 7, last, NO_REPLY) == ([None, None], (0,))
        assert before(history_of(5), 9, last, accepted(6, vector(6))) == ([4, None], (1,))

    def test_reports_a_state_that_differs_from_the_servers_in_the_last_bit(self) -> None:
        own = accepted(4, vector(4))
        another = accepted(4, vector(np.nextafter(4, 5)))

        assert before(history_of(5), 5, own, another) == ([4, None], (1,))

    def test_uses_a_recovered_state_until_a_later_reply_is_accepted(self) -> None:
        history = history_of(5)
        last = accepted(4, vector(4))
        another = accepted(4, vector(40))
        history.recover(1, another, vector(40))

        assert before(history, 5, another, another) == ([None, 40], (0,))
        for round in range(5, 9):
            reply(history, round, (last, another))
        assert before(history, 9, last, another) == ([4, 40], ())
        assert before(history, 9, *2 * [accepted(8, vector(8))]) == ([8, 8], ())

    def test_fetches_again_if_the_copy_differs_from_the_servers_checksum(self) -> None:
        history = StateHistory()
        last = accepted(4, vector(4))
        history.recover(3, last, vector(40))

        reply(history, 5, (last, NO_REPLY))

        assert before(history, 6, last, NO_REPLY) == ([None, None], (0,))

    def test_keeps_a_recovered_state_that_is_empty(self) -> None:
        """The server has no copy of a worker momentum."""
        history = StateHistory()
        last = LastAccepted(5)
        momentum = StateLayout(WorkerMomentum(), None)
        history.recover(3, last, {})

        for round in range(7, 10):
            own = assignment(round, last, NO_REPLY)
            states, lost = history.states_before(own, DEVICES, momentum)
            assert not lost
            history.add(own, DEVICES, momentum, states, {3: DeviceState(vector(round), {})})

    @pytest.mark.parametrize(("checkpoint", "lost"), [(6, (0,)), (7, (0,)), (8, ())])
    def test_recovers_again_if_the_server_returns_to_an_earlier_round(
        self, checkpoint: int, lost: tuple[int, ...]
    ) -> None:
        """Otherwise the records of the repeated rounds would lack the recovery."""
        history = StateHistory()
        last = accepted(4, vector(4))
        history.recover(DEVICES[0], last, vector(4))
        for round in (7, 8):
            reply(history, round, (last, NO_REPLY))

        assert before(history, checkpoint, last, NO_REPLY)[1] == lost

    def test_forgets_a_recovery_if_the_server_starts_over(self) -> None:
        history = StateHistory()
        last = accepted(4, vector(4))
        history.recover(DEVICES[0], last, vector(4))
        reply(history, 7, (last, NO_REPLY))
        first = accepted(0, vector(0))

        reply(history, 0, (NO_REPLY, NO_REPLY))
        reply(history, 1, (first, first))

        assert before(history, 1, first, first) == ([0, 0], ())  # the server repeats round 1

    @pytest.mark.parametrize("checkpoint", [1, 4, 8, 9, 10])
    def test_goes_back_with_a_server_that_restarts_from_a_checkpoint(self, checkpoint: int) -> None:
        """For the last two rounds this works even if the checkpoint was not yet announced."""
        history = history_of(10, 1, 4)
        last = accepted(checkpoint - 1, vector(checkpoint - 1))

        states, lost = history.states_before(assignment(checkpoint, last, last), DEVICES, STATEFUL)

        assert not lost
        for device in DEVICES:
            assert states[device].estimator["estimate"] == checkpoint - 1
            assert states[device].attack["estimate"] == 1 - checkpoint

    def test_drops_the_states_after_the_round_to_which_the_server_returns(self) -> None:
        history = history_of(10, 4)

        assert before(history, 0, NO_REPLY, NO_REPLY) == ([None, None], ())
        assert before(history, 4, *2 * [accepted(3, vector(3))])[1] == (0, 1)

    def test_keeps_the_states_of_checkpoints_and_of_the_newest_rounds(self) -> None:
        assert kept_rounds(history_of(12, 2, 6)) == [1, 5, 9, 10, 11]

    def test_keeps_only_four_checkpoints_of_a_hostile_server(self) -> None:
        assert kept_rounds(history_of(12, 6, 5, 4, 3, 2, 1)) == [2, 3, 4, 5, 9, 10, 11]

    def test_keeps_two_states_without_checkpoints_because_the_last_reply_may_be_unused(
        self,
    ) -> None:
        history = history_of(12, 2, 6)

        history.forget_checkpoints()

        assert kept_rounds(history) == [10, 11]

    def test_the_final_state_follows_the_last_accepted_reply(self) -> None:
        history = history_of(5)

        assert history.final_state(3, None, STATEFUL) == vector(4)
        assert history.final_state(3, accepted(3, vector(3)), STATEFUL) == vector(3)
        assert history.final_state(3, accepted(3, vector(30)), STATEFUL) == {}
        assert history.final_state(3, NO_REPLY, STATEFUL) == {}

    @pytest.mark.parametrize("other_round", [0, 1], ids=["earlier", "latest"])
    def test_tells_two_attempts_at_a_round_apart_by_their_replies(self, other_round: int) -> None:
        layout = StateLayout(Plain(), None, has_script=True)
        history = StateHistory()
        last = [NO_REPLY]
        for round in range(2):
            own = assignment(round, last[-1], NO_REPLY)
            states, _ = history.states_before(own, DEVICES, layout)
            payload = dense_payload(np.array([round]))
            after = {3: DeviceState(vector(round), {})}
            history.add(own, DEVICES, layout, states, after, payloads=[payload, None])
            last.append(LastAccepted(round + 1, zlib.crc32(payload.value_bytes)))

        sent = last[other_round + 1]
        assert history.final_state(3, sent, layout) == vector(other_round)
        assert history.final_state(3, sent._replace(checksum=sent.checksum ^ 1), layout) == {}

    def test_an_attacker_returns_to_its_own_and_its_simulated_states(self) -> None:
        """The estimator has no state, so the server names no accepted replies."""
        history = StateHistory()
        constant = DeviceState({}, vector(-1))
        for round in range(6):
            states, _ = history.states_before(assignment(round), DEVICES, STATELESS)
            simulated = DeviceState({}, {}, simulated=vector(round))
            after = {3: DeviceState({}, vector(round)), 1: constant, 0: simulated}
            history.add(assignment(round), DEVICES, STATELESS, states, after, checkpoints=[2])
            after.clear()
            assert len(history.latest) == 3  # the history has its own mapping

        states, lost = history.states_before(assignment(2), DEVICES, STATELESS)

        assert not lost
        assert states == {3: ({}, vector(1), None), 1: constant, 0: ({}, {}, vector(1))}

    def test_a_rejected_reply_may_still_be_accepted_until_the_next_one_is_added(self) -> None:
        history = history_of(5)

        assert before(history, 5, *2 * [accepted(3, vector(3))]) == ([3, 3], ())
        assert history.latest[3].estimator == vector(4)

    def test_an_accepted_state_has_no_separate_simulation_even_after_a_restart(self) -> None:
        """A second version of each vector would double an attacker's work and memory."""
        saved: dict[str, Any] = {}

        def name_of(array: Any) -> str:
            saved[str(id(array))] = array
            return str(id(array))

        history = StateHistory.from_json(history_of(5).to_json(name_of), saved.__getitem__)
        own = assignment(5, *2 * [accepted(4, vector(4))])

        assert history.states_before(own, DEVICES, STATEFUL)[0][3] == (vector(4), vector(-4), None)
        first = assignment(0, NO_REPLY, NO_REPLY)
        assert StateHistory().states_before(first, DEVICES, STATEFUL) == ({}, ())


OLD = DeviceState(vector(0), vector(10))
NEW = DeviceState(vector(1), vector(11))


def after(
    round: int,
    last: int = 0,
    old: DeviceStates | None = None,
    new: DeviceState = NEW,
    missing: Collection[int] = (),
) -> DeviceState:
    """The state of device 3 after a round; `last` is the round after its last accepted reply."""
    server = ServerState(round, np.zeros(2), last_accepted={3: LastAccepted(last)} if last else {})
    return states_after_round({3: OLD} if old is None else old, {3: new}, server, missing)[3]


class TestStatesAfterRound:
    def test_are_new_where_the_reply_was_accepted(self) -> None:
        assert after(7, last=7) == NEW

    def test_are_rolled_back_where_it_was_not(self) -> None:
        state = after(7, last=5)

        assert state.estimator is OLD.estimator
        assert state.attack is NEW.attack
        assert state.simulated is NEW.estimator
        assert after(1, old={}).estimator == {}

    def test_keep_a_simulated_state_that_has_diverged(self) -> None:
        apart = NEW._replace(simulated=vector(5))

        assert after(7, last=7, new=apart).simulated is apart.simulated
        assert after(7, last=5, new=apart).simulated is apart.simulated

    def test_keep_the_attack_state_of_a_missing_device(self) -> None:
        assert after(7, last=5, missing={3}).attack is OLD.attack

    def test_stay_as_they_are_for_a_device_that_has_not_participated(self) -> None:
        assert after(7, last=5, new=OLD) is OLD

    def test_start_afresh_if_the_server_has_forgotten_the_last_accepted_reply(self) -> None:
        assert after(7, last=0).estimator == {}
        assert after(7, last=0, new=OLD).estimator == {}
        assert after(2, last=1).estimator is OLD.estimator  # the reply to round 0 counts

    def test_need_no_simulation_if_only_the_attack_has_a_state(self) -> None:
        attacker = DeviceState({}, vector(11))

        assert after(7, new=attacker) is attacker
