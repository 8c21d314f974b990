"""A device continues from its last accepted reply, whatever happens to rounds and processes."""

import random
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path

import pytest
from support.kept_states import DEVICES, EF21, MOMENTUM, OPTIMIZER, Run, number_in, vectors

from comlad.rounds.plan import LastAccepted
from comlad.rounds.states import DeviceState


@dataclass(frozen=True)
class Timeline:
    """The reference model: the events up to a round. Each reply has a unique number."""

    round: int = 0
    accepted: dict[int, LastAccepted] = field(default_factory=dict)
    accepted_numbers: dict[int, int] = field(default_factory=dict)
    latest_numbers: dict[int, int] = field(default_factory=dict)  # even of unused replies


class Cluster:
    """One process and its server, whose methods are the possible events."""

    def __init__(
        self, run: Run, directory: Path | None, *, may_defer: bool = False, seed: int = 0
    ) -> None:
        self.run = run
        self.directory = directory
        self.may_defer = may_defer
        self.states = run.start(directory, may_defer=may_defer)
        self.now = Timeline()
        self.checkpoints = [self.now]
        self.rng = random.Random(seed)
        self.numbers = count(1)
        self.lost: set[int] = set()
        self.recovered_in: dict[int, int] = {}
        self.has_attack_states = True

    def compute(self) -> dict[int, int]:
        """Check the states from which some devices start, and return their replies' numbers."""
        now = self.now
        slots = self.rng.choice([None, None, (0,), (1,)])
        devices = self.run.group.select_slots(slots).devices
        accepted = [now.accepted.get(device, LastAccepted()) for device in devices]
        assignment = self.run.assignment(now.round, accepted, slots)
        self.recover_lost_states(devices, self.run.states_before(self.states, assignment)[1])

        before, _ = self.run.states_before(self.states, assignment)
        for device in devices:
            state = before.get(device, DeviceState({}, {}))
            latest = now.latest_numbers.get(device)
            assert number_in(state.estimator) == now.accepted_numbers.get(device)
            if self.has_attack_states:
                assert number_in(state.as_simulated) == latest
                assert number_in(state.attack) == (None if latest is None else -latest)

        numbers = {device: next(self.numbers) for device in devices}
        self.run.reply(self.states, assignment, list(numbers.values()))
        return numbers

    def recover_lost_states(self, devices: tuple[int, ...], reported: list[int]) -> None:
        now = self.now
        for device, round in list(self.recovered_in.items()):
            if now.round <= round:  # the server has forgotten this recovery
                del self.recovered_in[device]
                self.lost.add(device)

        assert reported == [each for each in devices if each in self.lost and each in now.accepted]
        for device in reported:
            copy = vectors(now.accepted_numbers[device])
            self.states.history.recover(device, now.accepted[device], copy)
            self.recovered_in[device] = now.round
        self.lost.difference_update(devices)

    def close_round(self) -> None:
        now = self.now
        numbers = self.compute()
        used = {device: number for device, number in numbers.items() if self.rng.random() < 0.6}
        accepted = {device: self.run.accepted(now.round, number) for device, number in used.items()}
        self.now = Timeline(
            round=now.round + 1,
            accepted=now.accepted | accepted,
            accepted_numbers=now.accepted_numbers | used,
            latest_numbers=now.latest_numbers | numbers,
        )

    def repeat_round(self) -> None:
        self.compute()
        self.close_round()

    def miss_round(self) -> None:
        self.now = replace(self.now, round=self.now.round + 1)

    def write_checkpoint(self) -> None:
        self.checkpoints = [self.checkpoints[-1], self.now]
        self.announce_checkpoints()

    def announce_checkpoint_late(self) -> None:
        checkpoints = [self.checkpoints[-1], self.now]
        self.close_round()
        self.checkpoints = checkpoints
        self.announce_checkpoints()

    def announce_checkpoints(self) -> None:
        self.states.keep_checkpoints([checkpoint.round for checkpoint in self.checkpoints])

    def restart_server(self) -> None:
        self.now = self.rng.choice(self.checkpoints)
        self.checkpoints = [each for each in self.checkpoints if each.round <= self.now.round]
        self.states.begin_stream()
        self.announce_checkpoints()
        self.close_round()

    def restart_process(self) -> None:
        self.states.close()
        self.states = self.run.start(self.directory, may_defer=self.may_defer)
        self.announce_checkpoints()
        if self.directory is None:
            self.lost = set(DEVICES)
            self.recovered_in = {}
            self.has_attack_states = False

    def play(self, events: int, process_restarts: float) -> None:
        weights = {
            self.close_round: 8,
            self.repeat_round: 2,
            self.miss_round: 1,
            self.write_checkpoint: 0.5,
            self.announce_checkpoint_late: 0.5,
            self.restart_server: 1.5,
            self.restart_process: process_restarts,
        }
        for event in self.rng.choices(list(weights), list(weights.values()), k=events):
            event()


RUNS = {"ef21": EF21, "momentum": MOMENTUM, "optimizer": OPTIMIZER}


@pytest.mark.parametrize("run", RUNS.values(), ids=RUNS)
def test_a_process_without_files_fetches_a_state_only_after_its_own_restart(run: Run) -> None:
    for seed in range(8):  # short runs, because early rounds have no accepted replies
        Cluster(run, directory=None, seed=seed).play(events=25, process_restarts=seed % 2 * 2)


@pytest.mark.parametrize(
    ("run", "may_defer"), [(OPTIMIZER, False), (EF21, True)], ids=["every round", "deferred"]
)
def test_a_process_with_files_never_loses_a_state(
    run: Run, may_defer: bool, tmp_path: Path
) -> None:
    cluster = Cluster(run, tmp_path, may_defer=may_defer)

    cluster.play(events=20, process_restarts=3)

    cluster.states.close()
