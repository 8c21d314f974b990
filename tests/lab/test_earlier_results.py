"""Results of version 0.4.0 still load. tests/recorded/version-0.4.0 has that version's output."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from support.cluster import summary_in
from support.summaries import total_bytes

from comlad_lab.cli import main
from comlad_lab.engines.replay import replay_run
from comlad_server.ledger import Purpose
from comlad_server.records import RunReader

RECORDED = Path(__file__).parents[1] / "recorded" / "version-0.4.0"


@pytest.fixture(autouse=True)
def _in_a_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(RECORDED, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("with_device_bytes", [False, True])
def test_the_ledger_is_rebuilt_from_the_rounds_and_the_setup(with_device_bytes: bool) -> None:
    file = Path("plain/summary.json")
    saved = json.loads(file.read_text("utf-8"))
    file.write_text(json.dumps(saved | {"setup": {"up": {"tcp": 700}, "down": {"tcp": 5000}}}))
    run = RunReader(Path("plain"), with_device_bytes=with_device_bytes)

    list(run.read())

    traffic = run.final_summary().traffic
    assert traffic.purposes[Purpose.ROUNDS].bytes == saved["bytes"]
    # That version did not count the setup by device.
    assert traffic.purposes[Purpose.SETUP].no_device["down"]["tcp"] == 5000
    # All updates have the same size.
    update_bytes = saved["bytes"]["up"]["payload"] / saved["accepted"]
    assert traffic.per_round["up"]["payload"].median == update_bytes


def test_a_run_resumes() -> None:
    main(["run", "plain.toml", "--engine=inprocess", "--out=plain", "--resume", "--set=rounds=6"])

    summary = json.loads(Path("plain/summary.json").read_text("utf-8"))
    assert summary["rounds"] == 6
    assert [restart["round"] for restart in summary["resumed"]] == [4]
    # The total also has the four rounds of the earlier checkpoint.
    update_bytes = summary["traffic"]["per_round"]["up"]["payload"]["median"]
    assert total_bytes(summary)["up"]["payload"] == summary["accepted"] * update_bytes


# The run's files have the keys `repeats` and `min_bytes_per_s`, which no longer exist.
@pytest.mark.parametrize("file", ["experiment.toml", "resolved.toml"])
def test_the_saved_settings_repeat_a_run(file: str) -> None:
    main(["run", f"plain/{file}", "--engine=inprocess", "--out=again"])

    # The last bits depend on the CPU.
    assert np.load("again/model.npy") == pytest.approx(np.load("plain/model.npy"))


def test_a_run_is_replayed() -> None:
    main(["run", "plain.toml", "--engine=inprocess", "--out=again"])
    run = RunReader(Path("plain"))
    list(run.read())

    replayed = replay_run(run, data=None)

    # The recorded digest may come from a different CPU.
    assert replayed.model_sha256 == summary_in(Path("again"))["model_sha256"]
    assert not replayed.divergence
