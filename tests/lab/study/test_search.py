"""The search for the strongest attack."""

import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from support import study_samples
from support.expected_errors import raises
from support.study_samples import result, study_of, thread

from comlad.algorithms.attacks import ATTACKS
from comlad.errors import ErrorCode
from comlad_lab.study import (
    RunOptions,
    RunResult,
    StudyReport,
    StudyResults,
    _runner,
    complete_study,
)
from comlad_lab.study._result_tables import search_rows
from comlad_lab.study._workers import RunJob

Outcome = Callable[[RunJob], RunResult]
Searching = Callable[..., StudyResults]


@pytest.fixture
def search(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Searching:
    """A function that completes a study; an outcome takes the place of training."""
    monkeypatch.setattr(_runner, "worker_processes", thread)

    def complete(
        tables: str, outcome: Outcome | None = None, shard: str | None = None
    ) -> StudyResults:
        if outcome is not None:
            monkeypatch.setattr(study_samples, "compute", outcome)
        study = study_of(tmp_path, f"[search]\n{tables}")
        results = complete_study(study, tmp_path, RunOptions(1, shard=shard, hidden=True))
        return results

    return complete


def chosen(results: StudyResults) -> dict[str, str]:
    return {label: str(trial) for trial in results.trials for label in trial.chosen_as}


@pytest.mark.long
def test_tries_all_attacks_and_its_budget_and_repeats_no_run(search: Searching) -> None:
    tables = 'budget = 10\n[axis.rule]\nkrum = { aggregator.kind = "krum" }'

    results = search(tables)
    again = search(tables, lambda job: RunResult(failure="repeated"))

    defaults = {str(trial) for trial in results.trials if trial.is_default}
    harm = {label: trial.harm for trial in results.trials for label in trial.chosen_as}
    assert defaults == {*ATTACKS.kinds()} - {"shift", "filter", "foe"}
    assert len(results.trials) == len(defaults) + 10 + 3  # the sleeper and the two bursts
    finalists = [trial for trial in results.trials if len(trial.values) > 1]  # one value per seed
    assert harm["searched"] == max(trial.harm for trial in finalists)
    assert harm["best default"] == max(trial.harm for trial in finalists if trial.is_default)
    assert chosen(results)["searched"] in StudyReport(results).page()
    # Backdoors do not apply to this problem, and a run that is refused is not cached.
    ran = [[row for row in search_rows(each) if not row["failure"]] for each in (results, again)]
    assert ran[0] == ran[1]


@pytest.mark.long
def test_climbs_to_the_strongest_parameter(search: Searching) -> None:
    def outcome(job: RunJob) -> RunResult:
        z = job.tables["attack"].get("z", 1000)
        return result(accuracy=[0, abs(math.log(z / 3))])

    results = search("", outcome)

    assert results.each("accuracy")["searched"].max() < 0.1  # 0.69 at the start


@pytest.mark.long
def test_varies_the_schedule_only_against_audits(search: Searching) -> None:
    tables = "budget = 16\n[axis.defence]\naudits = { audit.per_round = 1 }\nnone = {}"

    trials = search(tables, lambda job: result(accuracy=[0, 1])).trials

    scheduled = [trial.method["defence"] for trial in trials if "schedule" in trial.attack]
    # Only the sleeper and the two bursts always have a schedule.
    assert scheduled.count("audits") > scheduled.count("none") == 3


def test_judges_on_other_seeds_and_says_if_it_found_nothing(search: Searching) -> None:
    first: list[int] = []

    def outcome(job: RunJob) -> RunResult:
        first.append(job.tables["seed"])
        kind = job.tables["attack"]["kind"]
        is_first = job.tables["seed"] == first[0]
        return result(loss=[1, 5 if kind == "zero" else 6 * (kind == "shift" and is_first)])

    results = search("budget = 1", outcome)

    assert chosen(results) == {"best default": "zero", "searched": "zero"}
    assert "| zero | nothing stronger found |" in StudyReport(results).page()
    assert [seed for seed in first if seed in results.study.seeds] == [0, 1]


def test_attacks_the_value_of_the_table_and_skips_a_baseline(search: Searching) -> None:
    tables = """budget = 0
    [table]
    value = "loss"
    last = 0.9
    [axis.rule]
    attacked = {}
    baseline = { devices.byzantine = 0 }"""

    def outcome(job: RunJob) -> RunResult:
        loss = [1, 9, 0] if job.tables["attack"]["kind"] == "zero" else [1, 1, 1]
        return result(loss=loss, accuracy=[1, 1, 1])

    results = search(tables, outcome)

    assert chosen(results)["searched"] == "zero"
    assert {trial.method["rule"] for trial in results.trials} == {"attacked"}


def test_prefers_an_attack_that_ends_the_run_to_one_that_cannot_run(search: Searching) -> None:
    outcomes = {
        "alie": RunResult(failure="does not fit"),
        "gaussian": replace(result(loss=[1, math.nan]), failure="diverged", verdict="diverged"),
    }

    results = search(
        "budget = 0", lambda job: outcomes.get(job.tables["attack"]["kind"], result(loss=[1, 2]))
    )

    assert chosen(results)["searched"] == "gaussian"


def test_starts_from_the_attacks_of_the_file_with_the_tuned_parameter(search: Searching) -> None:
    tables = """budget = 0
    [tune]
    axis = "step"
    [axis]
    step = { slow = {}, fast = { step.learning_rate = 0.5 } }
    attack = { own = { attack.factor = -7.0 } }"""

    def outcome(job: RunJob) -> RunResult:
        factor = job.tables["attack"].get("factor", 0)
        rate = job.tables["step"]["learning_rate"]
        return result(loss=[1, -factor / rate])

    # Tuning chooses the rate 0.5, so the loss is 7 / 0.5 for both seeds.
    assert search(tables, outcome).each("loss")["searched"].tolist() == [14, 14]


@pytest.mark.parametrize(
    ("tables", "shard", "code", "key"),
    [
        ("budget = -1", None, "invalid-value", "search.budget"),
        ("[table]\nvalue = 'los'", None, "unknown-name", "table.value"),
        ("by = 'los'", None, "unknown-name", "search.by"),
        ("[axis.attack]\nsearched = {}", None, "conflict", "axis.attack"),
        ("[axis.f]\nnone = { devices.byzantine = 0 }", None, "conflict", "devices.byzantine"),
        ("", "1/2", "conflict", "--shard"),
    ],
)
def test_refuses(
    search: Searching, tables: str, shard: str | None, code: ErrorCode, key: str
) -> None:
    with raises(code, key):
        search(tables, lambda job: result(loss=[1, 1]), shard)
