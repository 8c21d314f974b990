"""The state from which a device continues, after a round and after a restart."""

from collections.abc import Collection, Sequence
from dataclasses import replace

import numpy as np
import pytest
from support.samples import first_plan, small

from comlad.algorithms.estimators import Plain, StateVectors, fingerprint
from comlad.algorithms.estimators._error_feedback import Ef21
from comlad.algorithms.estimators._unbiased import WorkerMomentum
from comlad.rounds import (
    Assignment,
    DeviceState,
    DeviceStates,
    LastAccepted,
    ServerState,
    StateHistory,
    states_after_round,
)
from comlad.rounds.stages import StateLayout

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


class TestStateHistory:
    def test_is_empty_before_the_first_round(self) -> None:
        assert before(StateHistory(), 0, NO_REPLY, NO_REPLY) == ([None, None], ())
        assert StateHistory().states_before(assignment(0), DEVICES, STATELESS) == ({}, ())

    def test_continues_from_the_last_accepted_reply_of_each_device(self) -> None:
        replies = accepted(4, vector(4)), accepted(3, vector(3))

        assert before(history_of(5), 5, *replies) == ([4, 3], ())
        assert before(history_of(5), 90, NO_REPLY, replies[0]) == ([None, 4], ())

    def test_keeps_the_attack_state_of_a_rejected_reply(self) -> None:
        last = accepted(3, vector(3))

        states, _ = history_of(5).states_before(assignment(5, last, NO_REPLY), DEVICES, STATEFUL)

        assert [states[device].attack["estimate"][0] for device in DEVICES] == [-4, -4]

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

    @pytest.mark.parametrize("checkpoint", [1, 40, 98, 99, 100])
    def test_goes_back_with_a_server_that_restarts_from_a_checkpoint(self, checkpoint: int) -> None:
        """For the last two rounds this works even if the checkpoint was not yet announced."""
        history = history_of(100, 1, 40)
        last = accepted(checkpoint - 1, vector(checkpoint - 1))

        states, lost = history.states_before(assignment(checkpoint, last, last), DEVICES, STATEFUL)

        assert not lost
        for device in DEVICES:
            assert states[device].estimator["estimate"] == checkpoint - 1
            assert states[device].attack["estimate"] == 1 - checkpoint

    def test_drops_the_states_after_the_round_to_which_the_server_returns(self) -> None:
        history = history_of(100, 40)

        assert before(history, 0, NO_REPLY, NO_REPLY) == ([None, None], ())
        assert before(history, 40, *2 * [accepted(39, vector(39))])[1] == (0, 1)

    def test_goes_back_to_a_round_that_the_devices_missed(self) -> None:
        history = history_of(5, 7)
        last = accepted(4, vector(4))
        for round in range(9, 20):
            reply(history, round, (last, last), 7)

        assert before(history, 7, last, last) == ([4, 4], ())

    def test_keeps_the_states_of_checkpoints_and_of_the_newest_rounds(self) -> None:
        assert list(history_of(100, 20, 60)._entries[DEVICES[0]]) == [20, 60, 98, 99, 100]
        assert before(history_of(100), 40, *2 * [accepted(39, vector(39))])[1] == (0, 1)

    def test_keeps_the_last_accepted_state_however_many_replies_are_rejected(self) -> None:
        history = history_of(5)
        last = accepted(4, vector(4))

        for round in range(5, 100):
            reply(history, round, (last, accepted(round - 1, vector(round - 1))))

        assert before(history, 100, last, last) == ([4, None], (1,))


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
