"""Warnings about identical updates, groups of updates and distorted weights, in whole runs."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scripts import sampling_script
from support.cluster import read_rounds, run_comlad, summary_in, write_experiment_file
from support.notices import codes, only_notice

import comlad

pytestmark = [pytest.mark.integration, pytest.mark.long]

RANDOM_MASKS = {"kind": "random-sparsification", "keep": 0.1}


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    comlad.save_initial(sampling_script.new_model(), "initial.safetensors")


def experiment(seeds: str, **tables: Any) -> dict[str, Any]:
    command = ["python", sampling_script.__file__, *seeds.split()]
    devices = {"count": len(seeds.split()), "command": command, **tables.pop("devices", {})}
    problem = {"kind": "script", "initial": str(Path("initial.safetensors").absolute())}
    defaults = {"name": "sampling", "rounds": 2, "preset": "fedavg", "problem": problem}
    return defaults | {"devices": devices, "aggregator": {"kind": "trimmed-mean"}} | tables


def simulate(tables: dict[str, Any], **options: Any) -> dict[str, Any]:
    return comlad.run(tables, engine="inprocess", progress=False, **options).summary


class TestIdenticalUpdates:
    def test_are_found_over_the_network_despite_random_compression(self, tmp_path: Path) -> None:
        file = write_experiment_file(tmp_path, experiment("7 8 7", compressor=RANDOM_MASKS))

        done = run_comlad("--log-level=info", "run", file, "--engine=processes", "--out=out")

        warning = only_notice(summary_in(Path("out")), "identical-updates")
        assert warning.devices == (0, 2)
        assert warning.text in done.stderr
        assert [line["identical"] for line in read_rounds(Path("out"))] == [[[0, 2]]] * 2

    def test_end_with_the_round_seed_and_stay_in_a_resumed_summary(self, caplog: Any) -> None:
        preset = "robust-fine-tuning"
        simulate(experiment("7 7", preset=preset), out="out")
        assert "identical-updates" in codes(caplog)

        fixed = experiment("round round", preset=preset, rounds=4)
        summary = simulate(fixed, out="out", resume=True)

        assert only_notice(summary, "identical-updates").devices == (0, 1)
        assert ["identical" in line for line in read_rounds(Path("out"))] == [1, 1, 0, 0]

    def test_are_expected_of_devices_with_the_same_subsets(self) -> None:
        assert "identical-updates" not in codes(simulate(experiment("7 7", coding={"load": 2})))

    def test_are_expected_of_a_simulated_attacker(self) -> None:
        devices = {"byzantine": [2]}
        tables = experiment("7 8 7", devices=devices, attack={"kind": "mimic"})

        assert "identical-updates" not in codes(simulate(tables))

    def test_blame_nobody_if_an_attacker_could_have_copied_them(self) -> None:
        summary = simulate(experiment("7 8 7", devices={"tolerate": 1}))

        assert "copy an honest device" in only_notice(summary, "identical-updates").text
        assert {row["concern"] for row in summary["site_table"]} <= {"", "ignored"}

    def test_reveal_two_devices_with_the_same_file(self) -> None:
        labels = np.arange(20) % 2
        for name, seed in [(0, 7), (1, 8), (2, 7), ("test", 9)]:
            rows = np.column_stack([labels, np.random.default_rng(seed).normal(size=(20, 6))])
            np.savetxt(f"{name}.csv", rows, "%g", ",", header="label,a,b,c,d,e,f", comments="")
        problem = {"kind": "softmax-regression", "data": "devices", "test": "test.csv"}
        tables = {"rounds": 1, "devices": {"count": 3}, "problem": problem}

        summary = simulate(tables | {"step": {"learning_rate": 0.1}}, data="{device}.csv")

        assert only_notice(summary, "identical-updates").devices == (0, 2)


def test_ipm_makes_the_summary_name_no_honest_device() -> None:
    problem = {"kind": "logistic-regression", "data": "breast-cancer", "weights": "scaled"}
    problem |= {"split": "dirichlet", "split_among": "all"}
    tables = {
        "rounds": 20,
        "devices": {"count": 20, "byzantine": 8},
        "problem": {**problem, "unit_rows": True, "bias": False},
        "coding": {"tasks": "fixed"},
        "attack": {"kind": "ipm", "epsilon": 0.1},
        "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
        "step": {"learning_rate": 1.5},
    }

    summary = simulate(tables)

    # The configured attackers explain why the honest updates look large.
    assert "updates-form-groups" not in codes(summary)
    assert {row["concern"] for row in summary["site_table"]} <= {"", "ignored"}


def test_verified_counts_undo_the_effect_of_a_false_small_count() -> None:
    seeds = "0:1000 1:1000 2:1000 3:10 4:1"
    verified = {"tolerate": 1, "samples": [1000, 1000, 1000, 10, 1000]}

    distorted = simulate(experiment(seeds, rounds=1, devices={"tolerate": 1}))
    fixed = simulate(experiment(seeds, rounds=1, devices=verified))

    warning = only_notice(distorted["weights"], "weight-capped")
    assert warning.devices == (0, 1, 2)
    assert "each weight is capped at 11, which is 25 % of the total" in warning.text
    assert fixed["site_table"][3]["weight"] == 10 / 3011
    assert "weight-capped" not in codes(fixed["weights"])
