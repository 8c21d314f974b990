"""Search for the strongest attack against each method of a study.

A study runs one experiment for each combination of labels on its axes, such as the aggregator and
the attack. A *method* is a combination of labels on all axes except "attack". A *trial* is one
attack against one method.

Every attack is first tried with its default parameters. An evolution strategy then mutates the
parameters and schedules of the strongest attacks on one seed, and the finalists are compared on
more seeds. The search never uses the study's own seeds, so a lucky attack cannot bias the reported
results. Each generation runs as a separate study, with the same cache and workers.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import fields, replace
from itertools import chain, islice
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import numpy as np
from numpy.random import Generator

from comlad.algorithms.attacks import Shift, default_attack_kinds, standard_attacks
from comlad.config import invalid_value_error, require
from comlad.errors import ConfigError
from comlad.experiment import Experiment, read_experiment
from comlad_lab.study._cells import Cells
from comlad_lab.study._file import BEST_DEFAULT, SEARCHED, Study, Tables, Variant
from comlad_lab.study._grid import StudyResults, Trial
from comlad_lab.study._marks import marks_of
from comlad_lab.study._options import Search, TableOptions
from comlad_lab.study._run_result import RunResult
from comlad_lab.study._runner import Runner, RunOptions

_AttackTable = Mapping[str, Any]  # the [attack] table of an experiment file

# [tune] uses the seeds from 1,000,000 on, and the search must not reuse them.
_FIRST_SEARCH_SEED = 2_000_000
_GENERATION_SIZE = 8  # attacks per method and generation
# The strongest attacks so far are the leaders. They become the parents of the next generation, and
# in the end the finalists.
_LEADER_COUNT = 3
# Mutations are drawn lazily until a generation is full, so this limit is rarely reached.
_MAX_MUTATIONS_PER_PARENT = 10 * _GENERATION_SIZE

# An attack that ends a run counts as the strongest. A trial that cannot start is not ranked.
_HARM_IF_RUN_ENDED = math.inf
_HARM_IF_NOT_STARTED = math.nan

# The distribution of mutations.
_SCHEDULE_MUTATION_PROBABILITY = 0.5
_CATEGORY_MUTATION_PROBABILITY = 0.15
# The weight of each direction of a `shift` attack may get a Gaussian step. The mean step is
# positive, because a positive weight points in the direction that is designed to harm.
_DIRECTION_MUTATION_PROBABILITY = 0.4
_DIRECTION_STEP_MEAN = 0.2
_DIRECTION_STEP_STD = 0.5
# Any other real-valued parameter gets a small or a large Gaussian step in its logarithm.
_SMALL_STEP_PROBABILITY = 0.6
_SMALL_STEP_STD = 0.2
_LARGE_STEP_STD = 0.8

# Hand-picked attacks that are tried before any mutation. `Shift` documents the keys of "shift".
_FIRST_GENERATION: tuple[_AttackTable, ...] = (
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

    Args:
        study: A study with a [search] table. Its "attack" axis has the labels `BEST_DEFAULT` and
            `SEARCHED`, whose attacks are placeholders for the results of the search.
        out: The study's output directory.
        options: How to execute the runs.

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
    if not searches:
        raise invalid_value_error(
            key="[devices] byzantine",
            value=0,
            requirement="must be at least 1",
            hint="[search] needs attackers",
            code="conflict",
        )

    scoring = _scoring_options(search, first_table=study.tables[0])
    # Loading the cache validates the study's metric names. Fail now rather than after the search.
    Runner(study, out, options).load_cached()

    def run_trials(proposals: Mapping[_MethodSearch, Iterable[Trial]], seeds: int = 1) -> None:
        """Run the trials that each method's search proposes, and record their scores there."""
        planned = {}
        overrides = {}
        for method_search, trials in proposals.items():
            for trial in trials:
                label = ", ".join([*trial.method.values(), str(trial)])
                planned[label] = (method_search, trial)
                overrides[label] = method_search.experiment_tables(trial.attack)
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
        for label, (method_search, trial) in planned.items():
            runs = results.runs[(label,)]  # the key has one label per axis
            method_search.record(_scored(trial, runs, scoring))

    run_trials({method_search: method_search.known_attacks() for method_search in searches})
    for spent in range(0, search.budget, _GENERATION_SIZE):
        size = min(_GENERATION_SIZE, search.budget - spent)
        run_trials(
            {method_search: method_search.next_generation(size) for method_search in searches}
        )
    finalists = {method_search: method_search.finalists() for method_search in searches}
    run_trials(finalists, seeds=search.seeds)

    return _with_winners(study, searches)


def _with_winners(study: Study, searches: Sequence["_MethodSearch"]) -> tuple[Study, list[Trial]]:
    """Replace the study's placeholder attacks with the winners, and mark the winning trials."""
    chosen = dict(study.chosen)
    trials = []
    for method_search in searches:
        winners = method_search.winners()
        for label, winner in winners.items():
            labels = {**method_search.variant.labels, "attack": label}
            variant_key = tuple(labels.values())  # in the order of the study's axes

            # If [tune] has already made a choice for this variant, keep its name and its overrides.
            tuned_name, tuned_overrides = chosen.get(variant_key, ("", {}))
            name = tuned_name or str(winner)
            overrides = {**tuned_overrides, "attack": winner.attack}
            chosen[variant_key] = (name, overrides)

        for trial in method_search.trials.values():
            chosen_as = tuple(label for label, winner in winners.items() if winner is trial)
            trials.append(replace(trial, chosen_as=chosen_as))
    return replace(study, chosen=chosen), trials


class _MethodSearch:
    """The state of the search against one method.

    Each search has a separate generator with seed 0, so it does not depend on the other methods.
    """

    def __init__(self, study: Study, variant: Variant) -> None:
        self.variant = variant
        self.trials: dict[str, Trial] = {}  # maps `str(trial)` to the scored trial
        self._study = study
        self._rng = np.random.default_rng(0)
        self._method_labels = _without_attack(variant.labels)

    def record(self, trial: Trial) -> None:
        """Store a scored trial, replacing any earlier score of the same attack."""
        self.trials[str(trial)] = trial

    def experiment_tables(self, attack: _AttackTable) -> Tables:
        """The method's experiment under an attack."""
        return {**self.variant.tables, "attack": attack}

    def known_attacks(self) -> Iterator[Trial]:
        """Yield the attacks that the search starts from.

        - The registered attacks with their default parameters. `shift` is left out, because it is
          in the first generation. So are filters, which have no default program.
        - A sleeper attack, which is active only in the last fifth of the rounds.
        - The standard suite.
        - The attacks in the study file.
        """
        defaults = [{"kind": kind} for kind in default_attack_kinds() if kind != "shift"]
        sleeper_first_round = self.variant.tables["rounds"] * 4 // 5
        sleeper: _AttackTable = {"kind": "class-swap", "schedule": {"first": sleeper_first_round}}

        configured = [self._study.experiment.get("attack", {})]
        for variant in self._study.variants():
            is_placeholder = variant.labels["attack"] in (BEST_DEFAULT, SEARCHED)
            is_same_method = _without_attack(variant.labels) == self._method_labels
            if is_same_method and not is_placeholder:
                configured.append(variant.tables.get("attack", {}))
        with_kind = [attack for attack in configured if "kind" in attack]

        attacks = [*defaults, sleeper, *standard_attacks().values(), *with_kind]
        for trial in self._untried_trials(attacks):
            yield replace(trial, is_default=trial.attack in defaults)

    def next_generation(self, count: int) -> Iterator[Trial]:
        """Up to `count` untried attacks: the hand-picked ones first, then mutations."""
        candidates = chain(_FIRST_GENERATION, self._mutations())
        return islice(self._untried_trials(candidates), count)

    def finalists(self) -> list[Trial]:
        """The strongest attacks with default parameters, and the strongest other attacks."""
        ranked = self._ranked_trials()
        defaults = [trial for trial in ranked if trial.is_default]
        others = [trial for trial in ranked if not trial.is_default]
        return defaults[:_LEADER_COUNT] + others[:_LEADER_COUNT]

    def winners(self) -> Mapping[str, Trial]:
        """Map the labels `BEST_DEFAULT` and `SEARCHED` to their strongest trials.

        The result is empty if the method cannot run.
        """
        # A trial has one value per seed, and the finalists ran on the most seeds. Put them first.
        # The sort is stable, so trials with equally many seeds stay in the order of their harm.
        ranked = sorted(self._ranked_trials(), key=lambda trial: len(trial.values), reverse=True)
        defaults = [trial for trial in ranked if trial.is_default]
        if not defaults:
            return {}
        return {BEST_DEFAULT: defaults[0], SEARCHED: ranked[0]}

    def _ranked_trials(self) -> list[Trial]:
        """The trials that could run, with the most harmful first."""
        scored = [trial for trial in self.trials.values() if not math.isnan(trial.harm)]
        return sorted(scored, key=lambda trial: -trial.harm)

    def _mutations(self) -> Iterator[_AttackTable]:
        """Yield random mutations of the strongest attacks so far."""
        ranked = [trial.attack for trial in self._ranked_trials()]
        # Always include a `shift` attack, since the leaders may have no parameters to mutate.
        shifts = [attack for attack in ranked if attack["kind"] == "shift"]
        parents = ranked[:_LEADER_COUNT] + shifts[:1]

        for _ in range(_MAX_MUTATIONS_PER_PARENT):
            for parent in parents:
                experiment = self._read_experiment(parent)
                changes = _mutate(experiment.attack, self._rng)
                # With audits, an attacker may attack less often to avoid being caught. Without
                # audits, it has no reason to hold back.
                has_audits = experiment.audit is not None
                if has_audits and self._rng.random() < _SCHEDULE_MUTATION_PROBABILITY:
                    changes["schedule"] = _random_schedule(experiment.rounds, self._rng)
                yield {**parent, **changes}

    def _untried_trials(self, attacks: Iterable[_AttackTable]) -> Iterator[Trial]:
        """A trial for each attack that is new, and valid in the method's experiment."""
        seen = set(self.trials)
        for attack in attacks:
            trial = Trial(self._method_labels, attack)
            if str(trial) in seen:
                continue
            seen.add(str(trial))

            try:
                self._read_experiment(attack)
            except ConfigError:
                continue
            yield trial

    def _read_experiment(self, attack: _AttackTable) -> Experiment:
        return read_experiment(self.experiment_tables(attack), self._study.directory)


def _without_attack(labels: Mapping[str, str]) -> dict[str, str]:
    return {axis: label for axis, label in labels.items() if axis != "attack"}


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
            if rng.random() < _DIRECTION_MUTATION_PROBABILITY:
                step = rng.normal(_DIRECTION_STEP_MEAN, _DIRECTION_STEP_STD)
                changes[name] = round(value + step, 1)
        elif isinstance(value, float):
            changes[name] = _mutated_number(value, rng)
        elif is_categorical and rng.random() < _CATEGORY_MUTATION_PROBABILITY:
            choices = (False, True) if hint is bool else get_args(hint)
            changes[name] = _different_choice(value, choices, rng)
    return changes


def _different_choice(current: Any, choices: Sequence[Any], rng: Generator) -> Any:
    """Draw a choice other than the current one, if there is any."""
    alternatives = [choice for choice in choices if choice != current]
    if not alternatives:
        return current
    index = int(rng.integers(len(alternatives)))
    return alternatives[index]


def _mutated_number(value: float, rng: Generator) -> float:
    """Multiply a number by a log-normal factor, and round it to two significant digits."""
    # Prefer small steps, because the strongest attack is often just small enough to pass the
    # aggregator.
    is_small_step = rng.random() < _SMALL_STEP_PROBABILITY
    deviation = _SMALL_STEP_STD if is_small_step else _LARGE_STEP_STD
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


def _scoring_options(search: Search, first_table: TableOptions) -> TableOptions:
    """Return the options of the result table by which trials are scored.

    The metric is `search.by` if it is set. Otherwise it is the metric of the report's first table.
    """
    table = first_table if search.by is None else TableOptions(search.by)
    metrics = table.value  # one name, or a tuple of names
    first_metric = metrics[0] if isinstance(metrics, tuple) else metrics
    require(first_metric != "seconds", "[search] by", first_metric, "must be a deterministic value")

    best_direction = search.best or table.best  # "largest" or "smallest"
    averaged_fraction = table.last  # of the rounds, at the end of a run
    return TableOptions(metrics, last=averaged_fraction, best=best_direction)


def _scored(trial: Trial, runs: Sequence[RunResult], scoring: TableOptions) -> Trial:
    """Return the trial with its metric for each seed, and with the harm that it did."""
    # Measure the runs exactly as a result table would. That takes a study, which here has no axes
    # and therefore a single variant without labels.
    study = Study(name="trial", experiment={}, directory=Path())
    results = StudyResults(study, runs={(): runs})
    cells = Cells(results, scoring)
    metric = cells.values[0]
    values = tuple(cells.measure(run, metric) for run in runs)

    mean = sum(values) / len(values)
    harm = -mean if cells.largest_is_best(metric) else mean
    if not math.isfinite(harm):
        all_runs_began = all(run.has_begun or run.has_crashed for run in runs)
        harm = _HARM_IF_RUN_ENDED if all_runs_began else _HARM_IF_NOT_STARTED

    failure = next((run.failure for run in runs if run.failure), None)
    return replace(trial, values=values, harm=harm, failure=failure, marks=marks_of(runs))
