"""Search for the strongest attack against each method of a study.

Every attack is first tried with its default parameters. An evolution strategy then mutates the
parameters and schedules of the strongest attacks on one seed, and the finalists are compared on
more seeds. The search never uses the study's own seeds, so a lucky attack cannot bias the reported
results. Each generation runs as a separate study, with the same cache and workers.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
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

_FIRST_SEED = 2_000_000  # above the tuning seeds
_GENERATION = 8  # attacks per method and generation
_LEADERS = 3  # the number of parents, and of finalists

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
    """Return the study with the strongest attacks filled in, and all attacks that were tried."""
    search = study.search
    assert search is not None
    if options.shard_numbers() != (0, 1):
        message = "--shard cannot be used with [search], whose runs depend on each other; use --on"
        raise ConfigError(message, key="--shard", code="conflict")
    searched = [variant for variant in study.variants() if variant.labels["attack"] == SEARCHED]
    methods = [_Method(study, x) for x in searched if x.tables.get("devices", {}).get("byzantine")]
    hint = "[search] needs attackers"
    require(bool(methods), "[devices] byzantine", 0, "must be at least 1", hint, code="conflict")
    objective = _objective(search, study.tables[0])
    Runner(study, out, options).load_cached()  # rejects unknown values before the search

    def step(propose: Callable[[_Method], Iterable[Trial]], seeds: int = 1) -> None:
        planned = {
            ", ".join([*trial.method.values(), str(trial)]): (method, trial)
            for method in methods
            for trial in propose(method)
        }
        if not planned:
            return
        tables = {name: method.tables(trial.attack) for name, (method, trial) in planned.items()}
        runs = Study(study.name, {}, study.directory, data=study.data, report=study.report)
        own_seeds = tuple(range(_FIRST_SEED, _FIRST_SEED + seeds))
        runs = replace(runs, axes={"trial": tables}, seeds=own_seeds)
        results = Runner(runs, out, options).run(warn=False)
        for name, (method, trial) in planned.items():
            method.trials[str(trial)] = _scored(trial, results.runs[name,], objective)

    step(_Method.known_attacks)
    for spent in range(0, search.budget, _GENERATION):
        step(partial(_Method.next_generation, count=min(_GENERATION, search.budget - spent)))
    step(_Method.finalists, search.seeds)

    chosen = dict(study.chosen)
    trials = list[Trial]()
    for method in methods:
        winners = method.winners()
        for label, winner in winners.items():
            labels = tuple({**method.variant.labels, "attack": label}.values())
            tuned, changes = chosen.get(labels, ("", {}))
            chosen[labels] = tuned or str(winner), {**changes, "attack": winner.attack}
        for trial in method.trials.values():
            won = tuple(label for label, winner in winners.items() if winner is trial)
            trials.append(replace(trial, chosen_as=won))
    return replace(study, chosen=chosen), trials


class _Method:
    """The state of the search against one method, with its own random stream."""

    def __init__(self, study: Study, variant: Variant) -> None:
        self.variant = variant
        self._study = study
        self.trials: dict[str, Trial] = {}
        self._rng = np.random.default_rng(0)

    def tables(self, attack: Tables) -> Tables:
        return {**self.variant.tables, "attack": attack}

    def known_attacks(self) -> Iterator[Trial]:
        """The defaults of every attack but `shift`, a sleeper attack, and the study's attacks."""
        kinds = [{"kind": kind} for kind in ATTACKS.kinds() if kind != "shift"]
        late = {"first": self.variant.tables["rounds"] * 4 // 5}
        given = [{"kind": "class-swap", "schedule": late}, self._study.experiment.get("attack", {})]
        given += [
            variant.tables.get("attack", {})
            for variant in self._study.variants()
            if variant.labels["attack"] not in (BEST_DEFAULT, SEARCHED)
            and {**variant.labels, "attack": SEARCHED} == self.variant.labels
        ]
        for trial in self._untried([*kinds, *(each for each in given if "kind" in each)]):
            yield replace(trial, is_default=trial.attack in kinds)

    def next_generation(self, count: int) -> Iterator[Trial]:
        return islice(self._untried(chain(_FIRST_GENERATION, self._mutations())), count)

    def finalists(self) -> list[Trial]:
        ranked = self._ranked()
        defaults = [trial for trial in ranked if trial.is_default]
        return defaults[:_LEADERS] + [each for each in ranked if not each.is_default][:_LEADERS]

    def winners(self) -> Mapping[str, Trial]:
        """The best default attack and the best overall; empty if the method cannot run."""
        ranked = sorted(self._ranked(), key=lambda trial: -len(trial.values))
        defaults = [trial for trial in ranked if trial.is_default]
        return {BEST_DEFAULT: defaults[0], SEARCHED: ranked[0]} if defaults else {}

    def _ranked(self) -> list[Trial]:
        ran = [trial for trial in self.trials.values() if not math.isnan(trial.harm)]
        return sorted(ran, key=lambda trial: -trial.harm)

    def _mutations(self) -> Iterator[Tables]:
        ranked = [trial.attack for trial in self._ranked()]
        # Always include a `shift` attack, since the leaders may have no parameters to mutate.
        parents = ranked[:_LEADERS] + [each for each in ranked if each["kind"] == "shift"][:1]
        for parent in parents * (10 * _GENERATION):
            experiment = self._experiment(parent)
            changes = _mutate(experiment.attack, self._rng)
            # Only audits punish an attack, so only then can it pay to attack less often.
            if experiment.audit is not None and self._rng.random() < 0.5:
                changes["schedule"] = _random_schedule(experiment.rounds, self._rng)
            yield {**parent, **changes}

    def _untried(self, attacks: Iterable[Tables]) -> Iterator[Trial]:
        method = {axis: label for axis, label in self.variant.labels.items() if axis != "attack"}
        seen = set(self.trials)
        for attack in attacks:
            if (name := str(trial := Trial(method, attack))) not in seen:
                seen.add(name)
                with suppress(ConfigError):
                    self._experiment(attack)
                    yield trial

    def _experiment(self, attack: Tables) -> Experiment:
        return read_variant(self.tables(attack), self._study.directory, self._study.engine)[0]


def _mutate(attack: Any, rng: Generator) -> dict[str, Any]:
    """Randomly mutate the real-valued and categorical parameters of an attack."""
    hints = get_type_hints(type(attack))
    changes = dict[str, Any]()
    for name in (field.name for field in fields(attack)):
        value = getattr(attack, name)
        hint = hints[name]
        if isinstance(attack, Shift) and name in Shift.DIRECTIONS:
            if rng.random() < 0.4:
                changes[name] = round(value + rng.normal(0.2, 0.5), 1)
        elif isinstance(value, float):
            # Prefer small steps: the best size is often just below what the aggregator filters out.
            step = rng.normal(0, 0.2 if rng.random() < 0.6 else 0.8)
            changes[name] = float(f"{value * math.exp(step) or step:.2g}")
        elif (hint is bool or get_origin(hint) is Literal) and rng.random() < 0.15:
            others: Sequence[Any] = [x for x in get_args(hint) or (False, True) if x != value]
            changes[name] = others[int(rng.integers(len(others)))] if others else value
    return changes


def _random_schedule(rounds: int, rng: Generator) -> Tables:
    """A late start, a burst of three rounds, or rare attacks throughout the run."""
    first = int(rng.integers(rounds))
    probability = round(10 ** rng.uniform(-2, -0.3), 2)
    burst = {"first": first, "last": first + 2}
    schedules: Sequence[Tables] = {"first": first}, burst, {"probability": probability}
    return schedules[int(rng.integers(len(schedules)))]


def _objective(search: Search, table: TableOptions) -> TableOptions:
    if search.by is not None:
        table = TableOptions(search.by)
    first = table.value[0] if isinstance(table.value, tuple) else table.value
    require(first != "seconds", "[search] by", first, "must be a deterministic value")
    return TableOptions(table.value, last=table.last, best=search.best or table.best)


def _scored(trial: Trial, runs: Sequence[RunResult], objective: TableOptions) -> Trial:
    """Score a trial by its runs. An attack that ends a run counts as the strongest."""
    cells = Cells(StudyResults(Study("trial", {}, Path()), {(): runs}), objective)
    values = tuple(cells.measure(run, cells.values[0]) for run in runs)
    harm = (-1 if cells.largest_is_best(cells.values[0]) else 1) * sum(values) / len(values)
    if not math.isfinite(harm):
        harm = math.inf if all(run.has_begun for run in runs) else math.nan
    failure = next((run.failure for run in runs if run.failure), None)
    return replace(trial, values=values, harm=harm, failure=failure)
