"""Feature scales that devices report to a server whose own samples differ from theirs."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S
from support.loopback import loopback_server, run_on_loopback
from support.notices import only_notice
from support.own_tables import experiment_on, patients, run_on
from support.saved_models import predicted_labels

from comlad.errors import MessageError
from comlad.experiment import read_experiment
from comlad.problems.datasets import Scales
from comlad.wire import ReadyClaims, encode_ready, parse_ready
from comlad_lab.cli import main as comlad
from comlad_server.events.training import WarningIssued
from comlad_server.setup import PreparedRun, prepare

pytestmark = pytest.mark.integration

PROBLEM = {"data": "devices", "test": "clinic.csv"}
DEVICES = {"count": 4, "tolerate": 1, "deadline_s": PATIENCE_S}


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for device in ("clinic", 0, 1, 2, 3):
        table = patients(80, device) if isinstance(device, int) else patients(80, 9, smokers=0)
        table.assign(label=(table.label == "Yes") * 1).to_csv(f"{device}.csv", index=False)


def on_server(problem: dict[str, Any] = PROBLEM, **changes: Any) -> PreparedRun:
    """The experiment as a server has it, which has read no file of a device."""
    tables = experiment_on(problem, **{"devices": DEVICES, **changes})
    return replace(prepare(read_experiment(tables, Path.cwd())), device_source="{device}.csv")


@pytest.mark.long
def test_a_column_that_is_constant_at_the_server_is_learnt(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    run_on_loopback(on_server(rate=3), Path("out"))
    comlad(["report", "out", "--replay", "--data", "{device}.csv"])

    table = patients(seed=10)
    assert ((predicted_labels("out", table) == 1) == (table.label == "Yes")).mean() > 0.95
    assert "smoker: " in only_notice(caplog, "column-constant-only-in-test-set").text
    assert "the same model, bit for bit" in capsys.readouterr().out


@pytest.mark.parametrize(
    "problem",
    [
        PROBLEM | {"class_weights": "balanced"},
        pytest.param(PROBLEM | {"kind": "ridge-regression"}, marks=pytest.mark.long),
        pytest.param(
            {"data": "devices", "columns": ["smoker", "age"], "classes": 2}, marks=pytest.mark.long
        ),
    ],
)
def test_one_process_has_the_same_scales_and_model(tmp_path: Path, problem: dict[str, Any]) -> None:
    attack = {"kind": "alie", "z": 1.0}
    changes: dict[str, Any] = {"rounds": 3, "devices": DEVICES | {"byzantine": 1}, "attack": attack}

    networked = run_on_loopback(on_server(problem, **changes), Path("networked"), per_process=2)
    simulated = run_on(tmp_path, problem, "--data", "{device}.csv", **changes)

    for key in ("model_sha256", "initial", "metrics"):
        assert networked.get(key) == simulated.get(key)
    assert Path("networked/model.json").read_text() == Path("out/model.json").read_text()


@pytest.mark.long
@pytest.mark.parametrize(
    ("smokers", "rule", "is_warned"),
    [((0, 0, 1, 1), "trimmed-mean", False), ((0, 0, 0, 0.5), "mean", True)],
    ids=["constant within each device", "varies on one device"],
)
def test_a_column_counts_however_it_is_spread(
    tmp_path: Path,
    smokers: tuple[float, ...],
    rule: str,
    is_warned: bool,
    caplog: pytest.LogCaptureFixture,
) -> None:
    for device, share in enumerate(smokers):
        patients(80, device, share).to_csv(f"{device}.csv", index=False)
    problem = {"data": "devices", "columns": ["smoker", "age"], "classes": ["No", "Yes"]}

    run_on(tmp_path, problem, "--data", "{device}.csv", devices=DEVICES, aggregator={"kind": rule})

    model = json.loads(Path("out/model.json").read_text())
    assert np.diff(model["weights"][0]) * model["factors"][0] > 1
    assert ("smoker: not scaled" in caplog.text) == is_warned


@pytest.mark.long
def test_a_resumed_run_keeps_its_scales_with_other_samples(tmp_path: Path) -> None:
    first = run_on_loopback(on_server(rounds=2), tmp_path / "out")
    for device in range(4):
        Path(f"{device}.csv").write_text(Path("clinic.csv").read_text())

    with loopback_server(on_server(rounds=4), tmp_path, resume=True) as server:
        with server.devices(range(4)):
            second = server.finish()
    options = "--data", "{device}.csv", "--resume"
    third = run_on(tmp_path, PROBLEM, *options, rounds=6, devices=DEVICES)

    assert second["resumed"] == [{"round": 2, "again": 0}]
    for summary in (second, third):
        assert summary["experiment"]["problem"] == first["experiment"]["problem"]


def test_the_server_warns_if_too_few_devices_state_scales(tmp_path: Path) -> None:
    for device in (0, 1):
        Path(f"{device}.csv").write_text("age,smoker,label\n30,1,1\n")

    with loopback_server(on_server(rounds=1), tmp_path) as server, server.devices(range(4)):
        server.finish()

    warnings = [event.notice for event in server.events if isinstance(event, WarningIssued)]
    assert warnings[0].code == "scales-from-test-set"
    assert "3 are required" in warnings[0].text
    assert warnings[1].code == "column-constant-in-test-set"
    assert warnings[1].text.startswith("smoker: ")


@pytest.mark.parametrize(
    "stated",
    [[[[np.nan], [1]]], [[[0], [-1]]], [[[0], [1e200]]], [[[0, 0], [1, 1]]], [[[0], [1]]] * 2],
    ids=["not a number", "negative", "too large", "too many columns", "too many devices"],
)
def test_malformed_scales_are_rejected(stated: Any) -> None:
    message = encode_ready(ReadyClaims(scales=tuple(Scales(*np.array(each)) for each in stated)))

    with pytest.raises(MessageError, match=r"Ready\.scales"):
        parse_ready(message, 1, needs_samples=False, columns=1)
