"""Studies of runs in which some updates are missing: their savings, and their attacks."""

import csv
from pathlib import Path
from typing import Any

import pytest
from support.parity import run_simulated

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.main import main
from comlad_cli.study.run_result import RunResult, load_result, read_run, result_key, save_result
from comlad_cli.study.workers import RunJob, compute
from comlad_server.monitoring.advice.before import experiment_warnings
from comlad_server.setup.prepare import prepare

DEVICES = {"count": 10, "byzantine": 3}
FLOAT32 = {
    "name": "float32",
    "rounds": 10,
    "devices": DEVICES,
    "problem": {"kind": "least-squares", "dimension": 20, "samples": 10},
    "aggregator": {"kind": "median"},
    "attack": {"kind": "sign-flip"},
    "compressor": {"kind": "identity", "dtype": "float32"},
    "downlink": {"dtype": "float32"},
    "step": {"learning_rate": 0.01},
}
ATTACKS = """
from dataclasses import dataclass

import numpy as np

from comlad.algorithms.attacks import AttackCapabilities
from comlad.algorithms.compression import Payload

@dataclass(frozen=True)
class Forgetful:
    def __call__(self, view):
        pass

@dataclass(frozen=True)
class Silent(Forgetful):
    capabilities = AttackCapabilities(withholds_replies=True)

@dataclass(frozen=True)
class Huge:
    def __call__(self, view):
        return Payload(np.zeros(10_000, np.float32), bytes(40_000))
"""


def slow(*devices: int) -> dict[str, Any]:
    """Tables in which these devices miss the deadline. The attackers are the devices 0 to 2."""
    return {
        "devices": {"count": 10, "byzantine": [0, 1, 2], "deadline_s": 1.0},
        "network": {"compute_s": [5.0 if device in devices else 0.1 for device in range(10)]},
    }


def run(directory: Path, **changes: Any) -> RunResult:
    (directory / "attacks.py").write_text(ATTACKS)
    tables = FLOAT32 | changes
    experiment = read_experiment(tables, directory)
    key = result_key(experiment, "inprocess")
    result = compute(RunJob(key, "run", experiment.chosen, "inprocess"))
    assert result.failure is None
    return result


def arrival_warnings(result: RunResult) -> list[str]:
    return [notice.text for notice in result.notices if notice.code == "attack-did-not-arrive"]


@pytest.mark.parametrize(
    "changes",
    [
        # Reassigned subsets would add a permutation to the download.
        pytest.param({"audit": {"reassign": False}, "aggregator": {"kind": "mean"}}, id="banned"),
        pytest.param({"devices": DEVICES | {"per_round": 8}}, id="sampled"),
        pytest.param(slow(5, 6, 7, 8, 9), id="skipped"),
    ],
)
def test_float32_saves_nothing(changes: dict[str, Any], tmp_path: Path) -> None:
    totals = run(tmp_path, **changes).totals

    assert totals["bytes_up"] == totals["bytes_down"] == 4 * 20
    assert totals["saving"] == totals["two_way_saving"] == 1


def test_an_attacker_cannot_change_the_cost_of_a_run(tmp_path: Path) -> None:
    attacked = run(tmp_path, attack={"kind": "./attacks.py:Huge"})
    ordinary = run(tmp_path)

    assert attacked.uplink == ordinary.uplink
    assert attacked.traffic == ordinary.traffic
    assert ordinary.uplink[-1] == ordinary.bytes["up"]["message"]


def test_a_finished_run_has_the_same_numbers_in_a_study_and_in_its_report(tmp_path: Path) -> None:
    tables = FLOAT32 | {"attack": {"kind": "non-finite", "schedule": {"first": 5}}}
    run_simulated(prepare(read_experiment(tables)), tmp_path)

    result = read_run(tmp_path)
    main(["report", str(tmp_path)])

    assert result.per_round("up", "payload") == result.per_round("down", "payload") == 80
    assert result.attack_arrived == 0
    report = (tmp_path / "report.txt").read_text()
    (row,) = [line.split() for line in report.splitlines() if line.startswith("payload")]
    assert row[2] == row[4] == "80"
    assert "0 of the attack's 15 updates" in report


@pytest.mark.parametrize(
    ("changes", "share", "reason"),
    [
        # The other nine rounds are honest, and must not hide the rejections.
        (
            {"attack": {"kind": "non-finite", "schedule": {"rounds": [4]}}},
            0,
            "rejected 3 (value 0 of the reply is not finite",
        ),
        ({"attack": {"kind": "./attacks.py:Forgetful"}}, 0, "30 were late or never sent"),
        ({"attack": {"kind": "non-finite"}, "devices": DEVICES | {"redraw": True}}, 0, "rejected"),
        (slow(0), 2 / 3, "10 were"),
    ],
)
def test_warns_of_an_attack_that_did_not_arrive(
    changes: dict[str, Any], share: float, reason: str, tmp_path: Path
) -> None:
    result = run(tmp_path, **changes)

    (warning,) = arrival_warnings(result)
    assert reason in warning
    assert result.attack_arrived == share


@pytest.mark.parametrize(
    ("changes", "share"),
    [
        ({"attack": {"kind": "./attacks.py:Silent"}}, 0),
        ({"audit": {}, "aggregator": {"kind": "mean"}}, 1),
        ({"devices": {"count": 10, "byzantine": 0}}, None),
        (slow(0, 8, 9), 2 / 3),  # the honest devices lose about as many: 2 of 7
    ],
)
def test_does_not_warn_of_silence_on_purpose_or_of_bans(
    changes: dict[str, Any], share: float | None, tmp_path: Path
) -> None:
    result = run(tmp_path, **changes)

    assert not arrival_warnings(result)
    assert result.attack_arrived == share


def test_the_cache_keeps_the_warning(tmp_path: Path) -> None:
    result = run(tmp_path, attack={"kind": "non-finite"})

    save_result(tmp_path / "run.json", {}, result)

    loaded = load_result(tmp_path / "run.json")
    assert loaded is not None
    assert (loaded.notices, loaded.attack_arrived) == (result.notices, 0)


@pytest.mark.long
def test_results_csv_has_the_share_that_arrived(tmp_path: Path) -> None:
    attacks = {kind: {"attack": {"kind": kind}} for kind in ("sign-flip", "non-finite")}
    experiment = {key: value for key, value in FLOAT32.items() if key != "name"}
    study = {"seeds": 1, "experiment": experiment, "axis": {"attack": attacks}}

    comlad.study(study, out=tmp_path, jobs=1)

    rows = csv.DictReader((tmp_path / "results.csv").read_text().splitlines())
    assert [float(row["attack_arrived"]) for row in rows] == [1, 0]


@pytest.mark.parametrize(("kind", "count"), [("softmax-regression", 1), ("least-squares", 0)])
def test_warns_that_a_constant_cannot_harm_softmax_regression(kind: str, count: int) -> None:
    problem = {"kind": kind} if count else FLOAT32["problem"]
    experiment = read_experiment(FLOAT32 | {"problem": problem, "attack": {"kind": "constant"}})

    codes = [notice.code for notice in experiment_warnings(experiment)]

    assert codes.count("attack-ineffective") == count
