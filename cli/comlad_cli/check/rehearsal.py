"""Run a script for a few rounds, repeat some after a restart, and record what happens.

The script is the run's only device, so each round starts from the result of the previous round.
"""

import secrets
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import sqrt
from pathlib import Path
from statistics import median_low
from typing import NamedTuple

import numpy as np

from comlad.algorithms.estimators import StateVectors
from comlad.arrays.exact import bits_differ
from comlad.arrays.tensors import Array
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.permutation import draw_tasks
from comlad.rounds.stages.scripts import ScriptResult
from comlad.wire.run_id import RUN_ID_BYTES
from comlad_cli.check.session import Checksums, InspectedScript, RoundInput, started_script
from comlad_cli.check.setup import Setup
from comlad_cli.check.tracer import Survival, Tracer
from comlad_deploy.gpus import visible_gpus
from comlad_device.script.inspection import LoggedWarning, TensorEntry
from comlad_device.script.notes import ScriptNotes
from comlad_device.script.run_description import RunDescription
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

Changes = Sequence[Array | None]  # the update of each round; None if the script sent none

# Slow scripts run only the basic rounds. The later rounds find optimizers that return to their own
# copy of the weights only every few steps, such as Lookahead.
_BASIC_ROUNDS = 4
_MAX_ROUNDS = 12
_SHORT_ROUND_S = 2.0


class RestartResult(NamedTuple):
    """How a restart changes the updates. The distances are relative to the size of the updates."""

    effect: float  # the distance between the uninterrupted script and the restarted script
    noise: float  # the distance between two restarts from the same state
    # The restart has changed the draws from global generators, but only from those that the script
    # seeds in every round or never. New draws do no harm, unlike repeated ones.
    draws_differently: bool = False
    # The distance that results from a different seed for the global generators that every start of
    # the script puts into the same state. It is 0 if the script seeds them in each round.
    seed_effect: float = 0.0
    may_use_gpu: bool = False


class _Repetition(NamedTuple):
    changes: Changes
    generators: list[list[Checksums]]  # by round and rank
    seeded: Sequence[str] = ()  # the global generators that every start puts into the same state
    seed_effect: float = 0.0


@dataclass
class Observations:
    """The facts from which the verdicts follow.

    Attributes:
        tensors: The tensors of the script's model.
        ranks: The number of processes that run the script.
        seconds: The duration of each round of the uninterrupted script.
        update: An update from unperturbed weights, a nonzero one if possible; None if it sent none.
        changed_buffers: The number of buffer values that each round with an update has changed.
        survivals: One measurement for each round that had a tracer and an update.
        restart: None if the script was not restarted.
        warnings: The warnings that comlad has logged in the script.
    """

    tensors: list[TensorEntry] = field(default_factory=list)
    ranks: int = 1
    seconds: list[float] = field(default_factory=list)
    update: ScriptResult | None = None
    changed_buffers: list[int] = field(default_factory=list)
    survivals: list[Survival] = field(default_factory=list)
    restart: RestartResult | None = None
    warnings: list[LoggedWarning] = field(default_factory=list)

    @property
    def seconds_per_round(self) -> float:
        """The median duration. The first rounds are slower, because of compilation and caches."""
        return median_low(self.seconds)

    @property
    def changing_buffers(self) -> int:
        """The most buffer values that a round changes. The first round may only initialize them."""
        return max(self.changed_buffers[1:] or self.changed_buffers, default=0)


class Rehearsal:
    """Plays the server and the device for one script. The script's state stays in memory.

    Args:
        setup: The script and its experiment.
        initial: The initial file. The script writes it, unless it is the experiment's file.
        scratch: A temporary directory, which contains the script's `run.directory`.
        verbose: Whether the script's output is shown.
    """

    def __init__(self, setup: Setup, initial: Path, *, scratch: Path, verbose: bool) -> None:
        self._setup = setup
        self._initial = initial
        self._scratch = scratch
        self._verbose = verbose
        experiment = setup.experiment
        self._description = RunDescription(
            id=secrets.token_hex(RUN_ID_BYTES),
            name=experiment.name,
            rounds=experiment.rounds,
            device_count=experiment.devices.count,
            config=experiment.script.to_table(),
        )
        self._observations = Observations()
        # A restart repeats the second half of the basic rounds, from the state after the first.
        # Repeating the later rounds too would keep two more vectors in memory for each.
        basic_rounds = min(experiment.rounds, _BASIC_ROUNDS)
        self._repeated_rounds = range((basic_rounds + 1) // 2, basic_rounds)
        self._saved_state: StateVectors = {}
        self._saved_notes = ScriptNotes()
        self._repeated_inputs: list[RoundInput] = []
        self._expected_changes: list[Array | None] = []
        # The generators of the uninterrupted script before and after its first round.
        self._first_generators: Checksums = {}
        self._after_first_round: list[Checksums] = []

    def run(self) -> Observations:
        """Run the script up to four times; raises ScriptError if it fails."""
        observations = self._observations
        _announce("starting the script")
        with started_script(self._setup, verbose=self._verbose) as script:
            inventory = script.inspect(self._initial if self._setup.initial is None else None)
            observations.tensors = [TensorEntry(*entry) for entry in inventory["tensors"]]
            observations.ranks = inventory["ranks"]

            prepared = self._prepare()
            script.admit(prepared, self._description, ScriptNotes(), self._scratch)
            self._train_without_interruption(script, prepared)
        observations.warnings += script.warnings
        self._first_generators = script.first_generators
        self._after_first_round = script.generators[0]

        if any(change is not None and change.any() for change in self._expected_changes):
            generators = script.generators[self._repeated_rounds.start : self._repeated_rounds.stop]
            expected = _Repetition(self._expected_changes, generators)
            # comlad knows only where PyTorch computes.
            gpus = visible_gpus() if script.accelerators is None else script.accelerators
            restart = self._compare_restarts(prepared, expected)
            observations.restart = restart._replace(may_use_gpu=bool(gpus))
        return observations

    def _prepare(self) -> PreparedRun:
        setup = self._setup
        problem = setup.tables["problem"] | {"initial": str(self._initial)}
        return prepare(read_experiment(setup.tables | {"problem": problem}))

    def _train_without_interruption(self, script: InspectedScript, prepared: PreparedRun) -> None:
        observations = self._observations
        rng = np.random.default_rng(0)
        weights = prepared.objective.initial(rng)
        buffers = prepared.objective.initial_buffers()
        state: StateVectors = {}
        tracer = None

        for number in range(min(self._setup.experiment.rounds, _MAX_ROUNDS)):
            if number == _BASIC_ROUNDS and observations.seconds_per_round >= _SHORT_ROUND_S:
                break

            _announce(f"round {number + 1}")
            task = RoundInput(
                number=number,
                weights=tracer.added_to(weights) if tracer else weights,
                buffers=buffers,
                subsets=_assigned_subsets(prepared, self._setup.device, number),
            )
            started = time.perf_counter()
            result = script.train(task, state)
            observations.seconds.append(time.perf_counter() - started)

            state = result.state
            if number < self._repeated_rounds.start:
                self._saved_state = state
                self._saved_notes = script.notes.in_memory()
            elif number in self._repeated_rounds:
                self._repeated_inputs.append(task)
                self._expected_changes.append(result.change)
            if result.change is None or result.buffers is None:
                tracer = None  # it may be the reason, so the next round shows the script without it
                continue

            own_change = result.change
            if tracer:
                own_change = tracer.own_part(result.change)
                observations.survivals.append(tracer.survival(result.change))
            elif observations.update is None or result.change.any():
                observations.update = result._replace(state={})
            weights = task.weights - result.change
            observations.changed_buffers.append(int(bits_differ(result.buffers, buffers).sum()))
            buffers = result.buffers
            tracer = Tracer.draw(weights, own_change, rng)

    def _compare_restarts(self, prepared: PreparedRun, expected: _Repetition) -> RestartResult:
        """Measure the effects of a restart.

        The check seeds the global generators in every round. That hides a script that seeds them
        only before its loop, and therefore draws the same numbers again after each restart. Such a
        script is found by varying the seeds of these generators.
        """
        _announce("restarting the script")
        restarted = self._restart(prepared, measures_seed_effect=True)
        effect = _relative_distance(expected.changes, restarted.changes)
        if effect == 0:
            return RestartResult(effect=0, noise=0, seed_effect=restarted.seed_effect)

        _announce("restarting the script again, to see whether it is deterministic")
        noise = _relative_distance(restarted.changes, self._restart(prepared).changes)

        # This script may remember its earlier rounds, so varying the seeds requires a new process.
        varied = restarted
        if restarted.seeded:
            _announce("restarting the script with different seeds")
            varied = self._restart(prepared, varied=restarted.seeded)

        changed = _differing(restarted.generators, expected.generators)
        seeded_before_loop = _differing(restarted.generators, varied.generators)
        seeded_once = seeded_before_loop | self._seeded_in_first_round(restarted, expected)
        return RestartResult(
            effect=effect,
            noise=noise,
            draws_differently=bool(changed) and changed.isdisjoint(seeded_once),
            seed_effect=_relative_distance(restarted.changes, varied.changes),
        )

    def _seeded_in_first_round(self, restarted: _Repetition, expected: _Repetition) -> set[str]:
        """The global generators from which a restarted script repeats the draws of round 0."""
        first_round = restarted.generators[:1]
        changed = _differing(first_round, expected.generators[:1])
        return changed - _differing(first_round, [self._after_first_round])

    def _restart(
        self,
        prepared: PreparedRun,
        *,
        varied: Sequence[str] = (),
        measures_seed_effect: bool = False,
    ) -> _Repetition:
        """Start a new script from the saved state, and let it repeat the remaining rounds.

        Args:
            prepared: The run that the script joins.
            varied: The global generators that get a different seed than usual.
            measures_seed_effect: Repeat the first of these rounds once more, with different seeds.
        """
        changes = []
        state = self._saved_state
        with started_script(self._setup, verbose=self._verbose) as script:
            script.inspect(None)
            script.admit(prepared, self._description, self._saved_notes.in_memory(), self._scratch)
            for task in self._repeated_inputs:
                result = script.train(task, state, varied)
                changes.append(result.change)
                state = result.state
            generators = list(script.generators)

            same_starts = script.first_generators.items() & self._first_generators.items()
            seeded = sorted(name for name, _ in same_starts)
            seed_effect = 0.0
            if measures_seed_effect and seeded:
                result = script.train(self._repeated_inputs[0], self._saved_state, seeded)
                seed_effect = _relative_distance(changes[:1], [result.change])
        self._observations.warnings += script.warnings
        return _Repetition(changes, generators, seeded, seed_effect)


def _announce(step: str) -> None:
    if sys.stderr.isatty():
        print(f"  {step}", file=sys.stderr)


def _differing(first: list[list[Checksums]], second: list[list[Checksums]]) -> set[str]:
    """The names of the global generators whose states differ after any round, on any rank."""
    names: set[str] = set()
    for first_ranks, second_ranks in zip(first, second, strict=False):  # a script may end early
        for left, right in zip(first_ranks, second_ranks, strict=True):
            names.update(name for name, _ in left.items() ^ right.items())
    return names


def _assigned_subsets(prepared: PreparedRun, device: int, round: int) -> list[int]:
    """The subsets that the experiment's server would assign to a device in a round."""
    method = prepared.method
    tasks, permutation = draw_tasks(method, method.seed, round)
    subsets: list[int] = method.coding.subsets(tasks[[device]], permutation)[0].tolist()
    return subsets


def _relative_distance(first: Changes, second: Changes) -> float:
    """The distance between two series of updates, divided by the norm of the larger series."""
    first_squares = second_squares = difference_squares = 0.0
    for first_change, second_change in zip(first, second, strict=True):
        left = 0.0 if first_change is None else first_change
        right = 0.0 if second_change is None else second_change
        first_squares += _sum_of_squares(left)
        second_squares += _sum_of_squares(right)
        difference_squares += _sum_of_squares(left - right)

    if not difference_squares:
        return 0.0
    return sqrt(difference_squares / max(first_squares, second_squares))


def _sum_of_squares(values: Array | float) -> float:
    return float(np.square(values, dtype=np.float64).sum())
