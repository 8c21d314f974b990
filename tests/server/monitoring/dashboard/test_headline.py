"""The dashboard's opening sentence and its comparison are true in every state of a run."""

from pathlib import Path
from typing import Any

import pytest
from support.run_files import RunFiles

from comlad.experiment.toml_tables import read_experiment, write_experiment
from comlad_server.monitoring.dashboard.baselines import Baseline, Baselines
from comlad_server.monitoring.dashboard.contents import RunContents
from comlad_server.monitoring.dashboard.method import method_name
from comlad_server.records.joins import ROLES_CODE
from comlad_server.records.json_values import to_json_values
from comlad_server.records.verdict import Verdict
from comlad_server.storage.result_files import write_experiment_file

ATTACKED = {"count": 3, "byzantine": [1]}
MEASURED = {"replies": {"influence": [0.5, 0.2, 0.3], "norm": [1.0] * 3, "distance": [1.0] * 3}}


def attacked_run(directory: Path, accuracy: float) -> RunFiles:
    run = RunFiles(directory, rounds=2)
    run.configure(devices=ATTACKED, aggregator={"kind": "median"}, coding={"kind": "cyclic"})
    run.configure(compressor={"kind": "identity"})
    run.add({"accuracy": accuracy})
    return run


@pytest.fixture
def run(tmp_path: Path) -> RunFiles:
    return attacked_run(tmp_path / "run", accuracy=0.875)


def view_of(run: RunFiles, **live_status: Any) -> dict[str, Any]:
    contents = RunContents(run.directory)
    view = contents.view()
    return contents.view(view["status"] | live_status) if live_status else view


@pytest.mark.parametrize(
    ("kind", "result"),
    [
        ("trained", "reaches 87.5% accuracy"),
        ("worse", "has made the model worse, ending at 87.5% accuracy"),
        ("not-improved", "has not improved the model, ending at 87.5% accuracy"),
        ("diverged", "has diverged"),
        ("failed", "has failed"),
        ("stopped", "was stopped after 1 of 2 rounds"),
    ],
)
def test_follows_the_verdict(run: RunFiles, kind: Any, result: str) -> None:
    run.finish(verdict=to_json_values(Verdict.of(kind, "")))

    # No round has measured the influence.
    attackers = "1 of 3 devices; influence not measured"
    assert view_of(run)["headline"] == f"Median {result}. Attackers: {attackers}."


@pytest.mark.parametrize(
    ("state", "metrics", "text"),
    [
        ("waiting", {}, "is waiting for devices"),
        ("training", {}, "has no measured result yet"),
        ("training", {"loss": None}, "has no measured result yet"),
        ("training", {"loss": 0.25}, "is at loss 0.25."),
        ("finished", {}, "has finished without a measured result"),
        ("finished", {"site_dice": 0.5}, "reaches dice 0.5 according to the devices"),
        ("finished", {"site_accuracy": 93.0}, "reaches accuracy 93 according"),
        ("finished", {"accuracy": 0.9, "attack_success_rate": 1.0}, "attack success rate 100%"),
    ],
)
def test_states_only_measured_results(
    run: RunFiles, state: str, metrics: dict[str, float | None], text: str
) -> None:
    assert text in view_of(run, state=state, metrics=metrics)["headline"]


@pytest.mark.parametrize(
    ("devices", "ending"),
    [
        (ATTACKED, "1 of 3 devices, with 20% of the influence in sampled rounds."),
        ({"count": 3}, "Attackers: none configured."),
        (
            {"count": 3, "byzantine": 1, "redraw": True},
            "3 devices, redrawn in every round; influence not measured.",
        ),
    ],
)
def test_describes_the_attackers(run: RunFiles, devices: dict[str, Any], ending: str) -> None:
    run.configure(devices=devices)
    run.add(MEASURED)

    assert view_of(run)["headline"].endswith(ending)


def test_mentions_no_sample_if_every_round_is_measured(run: RunFiles) -> None:
    run.configure(devices=ATTACKED, evaluation={"distances": 1})
    run.add(MEASURED)

    assert view_of(run)["headline"].endswith("with 20% of the influence.")


def test_states_no_influence_if_different_devices_attack(run: RunFiles) -> None:
    run.add(MEASURED)
    run.finish(warnings=["roles"], notices=[{"code": ROLES_CODE, "text": "roles"}])

    assert view_of(run)["headline"].endswith("differ from devices.byzantine.")


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({}, "Com-LAD"),
        ({"coding": {"load": 5}, "step": {"learning_rate": 0.1}}, "Com-LAD"),
        ({"preset": "low-bandwidth"}, "the low-bandwidth preset"),
        ({"coding": {"load": 1}}, "NNM + trimmed mean with compression"),
        ({"aggregator": {"kind": "mean"}}, "averaging with gradient coding and compression"),
        ({"compressor": {"kind": "identity"}}, "NNM + trimmed mean with gradient coding"),
    ],
)
def test_names_only_a_preset_that_has_run(
    tmp_path: Path, changes: dict[str, Any], name: str
) -> None:
    tables = {
        "preset": "com-lad",
        "rounds": 3,
        "devices": {"count": 10, "tolerate": 3},
        "problem": {"kind": "softmax-regression", "data": "digits"},
    }
    experiment = read_experiment(tables | changes)
    write_experiment_file(tmp_path, experiment)

    assert method_name(tmp_path, write_experiment(experiment)) == name


class TestBaselines:
    @pytest.fixture
    def baseline(self, run: RunFiles) -> RunFiles:
        listed = [Baseline("mean", "../mean", is_undefended=True), Baseline("absent", "../absent")]
        Baselines(listed).write(run.directory)
        return attacked_run(run.directory.with_name("mean"), accuracy=0.25)

    def test_appear_when_they_have_ended(self, run: RunFiles, baseline: RunFiles) -> None:
        before = view_of(run, state="training")
        baseline.finish(accuracy=0.25)
        after = view_of(run, state="training")

        assert before["comparison"] is None
        assert "87.5% accuracy (a run without a defense ends at 25.0%)" in after["headline"]
        rows = [(row["label"], row["score"]) for row in after["comparison"]["rows"]]
        assert rows == [("this run: median, so far", 0.875), ("mean", 0.25)]

    def test_have_no_score_if_they_diverge(self, run: RunFiles, baseline: RunFiles) -> None:
        baseline.finish(accuracy=0.25, verdict=to_json_values(Verdict.of("diverged", "")))

        view = view_of(run, state="finished")

        assert "25.0%" not in view["headline"]
        assert view["comparison"]["rows"][1]["score_text"] == "diverged"

    @pytest.mark.parametrize("change", [{"rounds": 9}, {"seed": 9}, {"attack": {"kind": "alie"}}])
    def test_vanish_if_the_run_changes(
        self, run: RunFiles, baseline: RunFiles, change: dict[str, Any]
    ) -> None:
        baseline.finish(accuracy=0.25)
        run.configure(**change)

        assert view_of(run)["comparison"] is None
