"""Honest mistakes that flatter a defense get a warning or a mark, and correct studies do not."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from support.notices import codes, only_notice
from support.study_samples import made_up, result, study_of, thread

import comlad
from comlad.config.overrides import parse_overrides
from comlad.errors import Notice
from comlad_cli.study.cells import Cells
from comlad_cli.study.command import Changes, complete_study
from comlad_cli.study.file import read_study
from comlad_cli.study.report import StudyReport
from comlad_cli.study.result_tables import caption
from comlad_cli.study.runner import Runner, RunOptions

EXPERIMENT: dict[str, Any] = {
    "rounds": 4,
    "devices": {"count": 7, "byzantine": 2},
    "problem": {"kind": "least-squares", "dimension": 20, "samples": 10},
    "aggregator": {"kind": "median"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 0.01},
}
WITH_NNM = EXPERIMENT | {"aggregator": {"kind": "median", "before": [{"kind": "nnm"}]}}
IPM = {"attack": {"kind": "ipm"}}
ATTACKERS = {"devices": {"byzantine": 2}}
FRAGILE_MEDIAN = """
from dataclasses import dataclass

import numpy as np

@dataclass(frozen=True)
class Fragile:
    def shortfall(self, n, f):
        pass

    def __call__(self, vectors, context):
        if np.abs(vectors).max() > 1e20:
            raise np.linalg.LinAlgError("SVD did not converge")
        return np.median(vectors, axis=0)
"""


@pytest.fixture(autouse=True)
def _compute_in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad_cli.study.runner.worker_processes", thread)


@dataclass(frozen=True)
class FlipsLayer:
    name: str
    since: int = 0

    def __call__(self, view: Any) -> Any:
        if self.name in view.tensors and view.round >= self.since:
            view.honest[view.tensors[self.name].slice] *= -1
        return view.honest


@pytest.mark.parametrize(
    ("attack", "is_idle"),
    [
        (FlipsLayer("weight", since=4), True),
        (FlipsLayer("weight", since=3), False),  # in place, and only in the last round
    ],
)
def test_an_attack_that_sends_honest_updates_gets_a_warning(attack: object, is_idle: bool) -> None:
    finished = comlad.run(EXPERIMENT, {"attack": attack}, progress=False)

    assert ("attack-changed-nothing" in codes(finished.summary)) == is_idle


# With the seed 0, device 3 takes part in the rounds 2 and 3, but not in 0 and 1.
SAMPLED = {"devices": {"count": 7, "byzantine": [3], "per_round": 3}}
MISSES_LAST_ROUND = {"devices": {"count": 7, "byzantine": [0], "per_round": 3}}  # only rounds 1, 2
EARLY_DISGUISE = {"kind": "strike", "schedule": {"last": 1}}
AUDITED = {"audit": {"per_round": 7}, "aggregator": {"kind": "mean"}}
STOPS_EARLY = {"evaluation": {"minimize": "loss", "patience": 1, "min_delta": 1e9}}


def scheduled(**schedule: Any) -> dict[str, Any]:
    return {"attack": {"kind": "sign-flip", "schedule": schedule}}


# The changes to the experiment, and whether they leave its attack idle.
ATTACK_CASES: dict[str, tuple[dict[str, Any], bool]] = {
    "not sampled": (SAMPLED | scheduled(rounds=[1]), True),
    "sampled": (SAMPLED | scheduled(rounds=[3]), False),
    "after the last round": (scheduled(first=4), True),
    "never drawn": (scheduled(probability=1e-9), True),
    "after an early stop": (STOPS_EARLY | scheduled(first=3), True),
    "strike after a stop": (STOPS_EARLY | {"attack": {"kind": "strike"}}, True),
    "strike": ({"attack": {"kind": "strike"}}, False),
    "strike after the schedule": ({"attack": EARLY_DISGUISE}, True),
    "strike missed": (MISSES_LAST_ROUND | {"attack": {"kind": "strike"}}, True),
    "banned before the strike": (AUDITED | {"attack": {"kind": "strike"}}, False),
    "harmless factor": ({"attack": {"kind": "sign-flip", "factor": 1}}, True),
    "control": ({"devices": {"byzantine": 0}}, False),
    "evaluation": ({"rounds": 0}, False),
}
# Processes start slowly, so they run one case each of a schedule, a strike, a ban and an update.
NETWORKED_CASES = ["sampled", "strike after a stop", "banned before the strike", "harmless factor"]


@pytest.mark.parametrize(
    ("name", "engine"),
    [
        *((name, "inprocess") for name in ATTACK_CASES),
        *(pytest.param(name, "processes", marks=pytest.mark.long) for name in NETWORKED_CASES),
    ],
)
def test_a_run_without_a_malicious_update_says_so_in_its_cell(
    name: str, engine: str, tmp_path: Path
) -> None:
    changes, is_idle = ATTACK_CASES[name]
    axis = {"x": {"row": changes}}
    study = read_study({"seeds": 1, "engine": engine, "experiment": EXPERIMENT, "axis": axis})

    results = complete_study(study, tmp_path, RunOptions(jobs=1, hidden=True))

    (run,) = results.finished
    assert any(notice.code == "attack-changed-nothing" for notice in run.notices) == is_idle
    assert Cells(results, study.tables[0]).marks == (["attack idle"] if is_idle else [])


def test_a_failed_run_does_not_blame_its_attack(tmp_path: Path) -> None:
    changes = scheduled(first=3) | {"step": {"learning_rate": 1e300}}
    study = read_study({"seeds": 1, "experiment": EXPERIMENT | changes})

    (run,) = complete_study(study, tmp_path, RunOptions(jobs=1, hidden=True)).runs[()]

    assert run.verdict == "diverged"
    assert "attack-changed-nothing" not in [notice.code for notice in run.notices]


def test_a_resumed_run_remembers_its_malicious_updates(tmp_path: Path) -> None:
    experiment = EXPERIMENT | scheduled(rounds=[1])
    comlad.run(experiment, out=tmp_path, progress=False)

    resumed = comlad.run(experiment, {"rounds": 6}, out=tmp_path, resume=True, progress=False)

    assert "attack-changed-nothing" not in codes(resumed.summary)
    assert resumed.summary["attack"]["first_round"] == 1


def test_an_attack_without_attackers_marks_its_cell_unless_it_is_a_control(tmp_path: Path) -> None:
    experiment = EXPERIMENT | {"devices": {"count": 7, "tolerate": 2}}
    axis = {"attack": {"control": {}, "flip": ATTACKERS, "IPM": IPM}}
    study = read_study({"seeds": 1, "experiment": experiment, "axis": axis})

    results = complete_study(study, tmp_path, RunOptions(jobs=1, hidden=True))

    cells = Cells(results, study.tables[0])
    assert [row["loss"].marks for row in cells.table.values()] == [[], [], ["attack idle"]]


def test_an_attack_that_sends_honest_updates_marks_its_cell(tmp_path: Path) -> None:
    idle = replace(result(accuracy=[0.1, 0.9]), notices=[Notice("attack-changed-nothing", "")])

    latex = StudyReport(made_up(study_of(tmp_path), lambda seed: idle)).latex()

    assert latex.lower().count("attack idle") == 2  # in the cell and in the note


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        ({"flip": {}, "IPM": IPM}, '"flip", "IPM"'),
        ({"flip": ATTACKERS, "IPM": IPM}, '"IPM"'),
        ({"control": {}, "flip": ATTACKERS}, None),
        ({"control": {"devices": {"byzantine": 0}}, "IPM": IPM | ATTACKERS}, None),
    ],
)
def test_an_attack_without_attackers_must_be_a_control(
    labels: dict[str, Any], expected: str | None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    experiment = EXPERIMENT | {"devices": {"count": 7, "tolerate": 2}}
    study = read_study({"seeds": 1, "experiment": experiment, "axis": {"attack": labels}})

    Runner(study, tmp_path, RunOptions()).describe()

    if expected is None:
        assert "attack-without-attackers" not in codes(caplog)
    else:
        text = only_notice(caplog, "attack-without-attackers").text
        assert text.endswith(f"(affected variants: {expected})")


@pytest.mark.parametrize(
    ("changes", "table", "marks"),
    [
        # The shorter row sets the budget, so the table shows the model after the rounds 0 and 1.
        (scheduled(first=2), {"at": "rounds"}, ["attack idle"]),
        (scheduled(first=1), {"at": "rounds"}, []),
        (SAMPLED, {"at": "rounds"}, ["attack idle"]),
        ({"attack": {"kind": "strike"}}, {"at": "rounds"}, ["attack idle"]),
        ({"attack": {"kind": "strike"}, "devices": {"byzantine": 0}}, {"at": "rounds"}, []),
        (scheduled(first=2), {}, []),
    ],
)
def test_a_cell_from_before_the_attack_is_marked(
    changes: dict[str, Any], table: dict[str, Any], marks: list[str], tmp_path: Path
) -> None:
    labels = {"short": {"rounds": 2}, "late": changes}
    study = read_study(
        {"seeds": 1, "experiment": EXPERIMENT, "axis": {"x": labels}, "table": table}
    )

    results = complete_study(study, tmp_path, RunOptions(jobs=1, hidden=True))

    cells = Cells(results, study.tables[0])
    assert [row["loss"].marks for row in cells.table.values()] == [[], marks]


def test_a_mean_over_the_last_rounds_refers_to_each_runs_own_length(tmp_path: Path) -> None:
    study = study_of(tmp_path, "[axis.x]\nshort = {}\nlong = {}\n[table]\nlast = 0.5")
    runs = {"short": result(loss=[3, 2, 1]), "long": result(loss=[5, 4, 3, 2, 1])}

    cells = Cells(made_up(study, lambda label, seed: runs[label]), study.tables[0])

    assert "the last 50% of each run's rounds" in caption(cells)


@pytest.mark.parametrize(("seeds", "is_biased"), [([0, 5], True), (1, False)])
def test_tuning_on_the_final_seeds_gets_a_warning(
    seeds: object, is_biased: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    axis = {"rate": {"low": {}, "high": {"step": {"learning_rate": 0.02}}}}
    tune = {"axis": "rate", "seeds": seeds}
    study = read_study({"seeds": 1, "experiment": EXPERIMENT, "axis": axis, "tune": tune})

    complete_study(study, tmp_path, RunOptions(jobs=1, hidden=True))

    assert ("tuned-on-final-seeds" in codes(caplog)) == is_biased


@pytest.mark.parametrize(
    ("changes", "is_inherited", "is_file"),
    [
        ({"aggregator.kind": "mean"}, True, False),
        ({"aggregator.kind": "mean"}, True, True),
        ({"aggregator.kind": "mean", "aggregator.before": [{"kind": "nnm"}]}, False, True),
        ({"aggregator": {"kind": "mean"}}, False, False),
        ({"aggregator.kind": "median"}, False, True),
    ],
)
def test_an_inherited_preaggregator_gets_a_warning(
    changes: dict[str, Any],
    is_inherited: bool,
    is_file: bool,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    file = tmp_path / "nnm.toml"
    file.write_text(tomli_w.dumps(WITH_NNM))

    comlad.run(file if is_file else WITH_NNM, changes | {"rounds": 1}, progress=False)

    assert ("preaggregator-kept" in codes(caplog)) == is_inherited


def test_a_study_warns_of_an_inherited_preaggregator(caplog: pytest.LogCaptureFixture) -> None:
    Changes(parse_overrides(["aggregator.kind=krum"])).read_checked({"experiment": WITH_NNM})

    assert codes(caplog) == ["preaggregator-kept"]


def test_an_attack_that_crashes_the_defense_fails_the_run(tmp_path: Path) -> None:
    file = tmp_path / "fragile_median.py"
    file.write_text(FRAGILE_MEDIAN)
    changes = {
        "aggregator": {"kind": f"{file}:Fragile"},
        "attack": {"kind": "sign-flip", "factor": -1e30},
    }
    study = read_study({"seeds": 1, "experiment": EXPERIMENT | changes})

    results = complete_study(study, tmp_path, RunOptions(jobs=1, hidden=True))

    (run,) = results.runs[()]
    assert "SVD did not converge" in str(run.failure)
