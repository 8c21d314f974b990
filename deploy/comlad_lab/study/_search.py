"""Search for the strongest attack against each method of a study.

A *method* is a variant of the study without its label on the "attack" axis.

Every attack is first tried with its default parameters. An evolution strategy then mutates the
parameters and schedules of the strongest attacks on one seed, and the finalists are compared on
more seeds. The search never uses the study's own seeds, so a lucky attack cannot bias the reported
results. Each generation runs as a separate study, with the same cache and workers.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import numpy as np
from numpy.random import Generator

from comlad.attacks import ATTACKS, Shift
from comlad.config import require
from comlad.errors import ConfigError
from comlad.experiment import Experiment
from comlad_lab.study._cells import Cells
from comlad_lab.study._file import BEST_DEFAULT, SEARCHED, Study, Tables, Variant
from comlad_lab.study._grid import StudyResults, Trial
from comlad_lab.study._options import Search, TableOptions
from comlad_lab.study._run_result import RunResult
from comlad_lab.study._runner import Runner, RunOptions
from comlad_lab.study._simulator import read_variant

_FIRST_SEARCH_SEED = 2_000_000  # above the tuning seeds
_GENERATION_SIZE = 8  # attacks per method and generation
# The strongest attacks so far are the leaders. They become the parents of the next generation, and
# in the end the finalists.
_LEADER_COUNT = 3
# Mutations are drawn lazily until a generation is full, so this limit is rarely reached.
_MAX_MUTATIONS_PER_PARENT = 10 * _GENERATION_SIZE

# Hand-picked attacks that are tried before any mutation.
_FIRST_GENERATION: tuple[Tables, ...] = (
    {"kind": "shift", "adapt": True},
    {"kind": "shift", "adapt": True, "noise": 1.0},
    {"kind": "shift", "adapt": True, "mean": 0.0, "own": 1.0, "noise": 0.5},
    {"kind": "shift", "mean": 0.0, "model": 1.0},
    {"kind": "shift", "noise": 1.0, "signs": True, "size": 3.0},
    {"kind": "shift"},
    {"kind": "alie", "z": 1.5},
    {"kind": "ipm", "epsilon": 2.0},
)


def with_strongest_attacks(
    study: Study, out: Path, options: RunOptions
) -> tuple[Study, list[Trial]]:
    """Run the search, and fill the strongest attacks into the study.

    Returns:
        The study with its placeholder attacks replaced, and all attacks that were tried.

    Raises:
        ConfigError: The study is sharded, has no attackers, or names an unknown metric.
    """
    search = study.search
    assert search is not None
    _, shards = options.shard_numbers()
    if shards > 1:
        message = "--shard cannot be used with [search], whose runs depend on each other; use --on"
        raise ConfigError(message, key="--shard", code="conflict")

    searches = []
    for variant in study.variants():
        is_searched = variant.labels["attack"] == SEARCHED
        if is_searched and variant.tables.get("devices", {}).get("byzantine"):
            searches.append(_MethodSearch(study, variant))
    hint = "[search] needs attackers"
    require(bool(searches), "[devices] byzantine", 0, "must be at least 1", hint, code="conflict")

    objective = _objective(search, study.tables[0])
    # Raise the error for an unknown metric now, rather than after the whole search.
    Runner(study, out, options).load_cached()

    def run_trials(propose: Callable[[_MethodSearch], Iterable[Trial]], seeds: int = 1) -> None:
        """Run the attacks that are proposed for each method, and record their scores."""
        planned = {}
        overrides = {}
        for method in searches:
            for trial in propose(method):
                name = ", ".join([*trial.method.values(), str(trial)])
                planned[name] = (method, trial)
                overrides[name] = method.tables(trial.attack)
        if not planned:
            return

        generation = Study(
            name=study.name,
            experiment={},
            directory=study.directory,
            axes={"trial": overrides},
            seeds=tuple(range(_FIRST_SEARCH_SEED, _FIRST_SEARCH_SEED + seeds)),
            data=study.data,
            report=study.report,
        )
        results = Runner(generation, out, options).run(warn=False)
        for name, (method, trial) in planned.items():
            method.trials[str(trial)] = _scored(trial, results.runs[(name,)], objective)

    run_trials(_MethodSearch.known_attacks)
    for spent in range(0, search.budget, _GENERATION_SIZE):
        count = min(_GENERATION_SIZE, search.budget - spent)
        run_trials(partial(_MethodSearch.next_generation, count=count))
    run_trials(_MethodSearch.finalists, seeds=search.seeds)

    return _with_winners(study, searches)


def _with_winners(study: Study, searches: Sequence["_MethodSearch"]) -> tuple[Study, list[Trial]]:
    """Replace the study's placeholder attacks with the winners, and mark the winning trials."""
    chosen = dict(study.chosen)
    trials = []
    for method in searches:
        winners = method.winners()
        for label, winner in winners.items():
            labels = tuple({**method.variant.labels, "attack": label}.values())
            tuned_label, overrides = chosen.get(labels, ("", {}))
            chosen[labels] = (tuned_label or str(winner), {**overrides, "attack": winner.attack})

        for trial in method.trials.values():
            chosen_as = tuple(label for label, winner in winners.items() if winner is trial)
            trials.append(replace(trial, chosen_as=chosen_as))
    return replace(study, chosen=chosen), trials


class _MethodSearch:
    """The state of the search against one method, with its own random stream."""

    def __init__(self, study: Study, variant: Variant) -> None:
        self.variant = variant
        self.trials: dict[str, Trial] = {}  # maps `str(trial)` to the scored trial
        self._study = study
        self._rng = np.random.default_rng(0)

    def tables(self, attack: Tables) -> Tables:
        """The method's experiment under an attack."""
        return {**self.variant.tables, "attack": attack}

    def known_attacks(self) -> Iterator[Trial]:
        """Yield the attacks that the search starts from.

        These are every registered attack except `shift` with its default parameters, a sleeper
        attack that begins in the last fifth of the rounds, and the attacks in the study file.
        """
        defaults = [{"kind": kind} for kind in ATTACKS.kinds() if kind != "shift"]
        last_fifth = {"first": self.variant.tables["rounds"] * 4 // 5}
        sleeper = {"kind": "class-swap", "schedule": last_fifth}

        configured = [self._study.experiment.get("attack", {})]
        for variant in self._study.variants():
            is_placeholder = variant.labels["attack"] in (BEST_DEFAULT, SEARCHED)
            is_same_method = {**variant.labels, "attack": SEARCHED} == self.variant.labels
            if is_same_method and not is_placeholder:
                configured.append(variant.tables.get("attack", {}))
        with_kind = [attack for attack in configured if "kind" in attack]

        for trial in self._untried([*defaults, sleeper, *with_kind]):
            yield replace(trial, is_default=trial.attack in defaults)

    def next_generation(self, count: int) -> Iterator[Trial]:
        """Up to `count` untried attacks: the hand-picked ones first, then mutations."""
        candidates = chain(_FIRST_GENERATION, self._mutations())
        return islice(self._untried(candidates), count)

    def finalists(self) -> list[Trial]:
        """The strongest attacks with default parameters, and the strongest other attacks."""
        ranked = self._ranked()
        defaults = [trial for trial in ranked if trial.is_default]
        others = [trial for trial in ranked if not trial.is_default]
        return defaults[:_LEADER_COUNT] + others[:_LEADER_COUNT]

    def winners(self) -> Mapping[str, Trial]:
        """Map the labels `BEST_DEFAULT` and `SEARCHED` to their strongest trials.

        The result is empty if the method cannot run.
        """
        # The finalists ran on the most seeds, so this stable sort puts them first.
        ranked = sorted(self._ranked(), key=lambda trial: -len(trial.values))
        defaults = [trial for trial in ranked if trial.is_default]
        if not defaults:
            return {}
        return {BEST_DEFAULT: defaults[0], SEARCHED: ranked[0]}

    def _ranked(self) -> list[Trial]:
        """The trials that could run, with the most harmful first."""
        scored = [trial for trial in self.trials.values() if not math.isnan(trial.harm)]
        return sorted(scored, key=lambda trial: -trial.harm)

    def _mutations(self) -> Iterator[Tables]:
        """Yield random mutations of the strongest attacks so far."""
        ranked = [trial.attack for trial in self._ranked()]
        # Always include a `shift` attack, since the leaders may have no parameters to mutate.
        shifts = [attack for attack in ranked if attack["kind"] == "shift"]
        parents = ranked[:_LEADER_COUNT] + shifts[:1]

        for _ in range(_MAX_MUTATIONS_PER_PARENT):
            for parent in parents:
                experiment = self._experiment(parent)
                changes = _mutate(experiment.attack, self._rng)
                # Attacking less often can pay off only with audits, since nothing else punishes an
                # attack.
                if experiment.audit is not None and self._rng.random() < 0.5:
                    changes["schedule"] = _random_schedule(experiment.rounds, self._rng)
                yield {**parent, **changes}

    def _untried(self, attacks: Iterable[Tables]) -> Iterator[Trial]:
        """A trial for each attack that is new, and valid in the method's experiment."""
        method = {axis: label for axis, label in self.variant.labels.items() if axis != "attack"}
        seen = set(self.trials)
        for attack in attacks:
            trial = Trial(method, attack)
            if str(trial) in seen:
                continue
            seen.add(str(trial))

            try:
                self._experiment(attack)
            except ConfigError:
                continue
            yield trial

    def _experiment(self, attack: Tables) -> Experiment:
        experiment, _ = read_variant(self.tables(attack), self._study.directory, self._study.engine)
        return experiment


def _mutate(attack: Any, rng: Generator) -> dict[str, Any]:
    """Randomly change the real-valued and categorical parameters of an attack.

    Returns:
        The new value of each parameter that was changed.
    """
    hints = get_type_hints(type(attack))
    changes: dict[str, Any] = {}
    for field in fields(attack):
        name = field.name
        value = getattr(attack, name)
        hint = hints[name]
        is_categorical = hint is bool or get_origin(hint) is Literal

        if isinstance(attack, Shift) and name in Shift.DIRECTIONS:
            if rng.random() < 0.4:
                changes[name] = round(value + rng.normal(0.2, 0.5), 1)
        elif isinstance(value, float):
            changes[name] = _mutated_number(value, rng)
        elif is_categorical and rng.random() < 0.15:
            choices = (False, True) if hint is bool else get_args(hint)
            others = [choice for choice in choices if choice != value]
            changes[name] = others[int(rng.integers(len(others)))] if others else value
    return changes


def _mutated_number(value: float, rng: Generator) -> float:
    """Multiply a number by a log-normal factor, and round it to two significant digits."""
    # Prefer small steps, because the strongest attack is often just small enough to pass the
    # aggregator.
    deviation = 0.2 if rng.random() < 0.6 else 0.8
    step = rng.normal(0, deviation)
    mutated = value * math.exp(step)
    if mutated == 0:  # no factor can move a parameter away from zero
        mutated = step
    return float(f"{mutated:.2g}")


def _random_schedule(rounds: int, rng: Generator) -> Tables:
    """A delayed start, a burst of three rounds, or rare attacks throughout the run."""
    first = int(rng.integers(rounds))
    probability = round(10 ** rng.uniform(-2, -0.3), 2)  # log-uniform from 0.01 to 0.5
    schedules: list[Tables] = [
        {"first": first},
        {"first": first, "last": first + 2},
        {"probability": probability},
    ]
    return schedules[int(rng.integers(len(schedules)))]


def _objective(search: Search, table: TableOptions) -> TableOptions:
    """The value that attacks try to make worse: `search.by`, or that of the first table."""
    if search.by is not None:
        table = TableOptions(search.by)
    first = table.value[0] if isinstance(table.value, tuple) else table.value
    require(first != "seconds", "[search] by", first, "must be a deterministic value")
    return TableOptions(table.value, last=table.last, best=search.best or table.best)


def _scored(trial: Trial, runs: Sequence[RunResult], objective: TableOptions) -> Trial:
    """Score a trial by its runs. An attack that ends a run counts as the strongest."""
    # Measure the runs exactly as a table would, in a study without axes.
    study = Study(name="trial", experiment={}, directory=Path())
    cells = Cells(StudyResults(study, {(): runs}), objective)
    value = cells.values[0]
    values = tuple(cells.measure(run, value) for run in runs)

    mean = sum(values) / len(values)
    harm = -mean if cells.largest_is_best(value) else mean
    if not math.isfinite(harm):
        harm = math.inf if all(run.has_begun for run in runs) else math.nan

    failure = next((run.failure for run in runs if run.failure), None)
    return replace(trial, values=values, harm=harm, failure=failure)
