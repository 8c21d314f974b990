"""The dashboard's comparison with float32 agrees with the tables of studies."""

from dataclasses import replace
from pathlib import Path
from statistics import median

import pytest
from support.loopback import run_on_loopback
from support.parity import run_simulated
from support.run_files import RunFiles
from support.samples import small
from support.systems import needs_linux

from comlad.rounds.roles import byzantine_devices
from comlad_cli.study.run_result import read_run
from comlad_cli.study.workers import _payload_bits
from comlad_server.monitoring.dashboard.contents import RunContents

FLOAT32 = ['compressor={kind="identity",dtype="float32"}', "downlink.dtype=float32"]


@pytest.mark.parametrize(
    "settings",
    [
        [],
        ["devices.count=7", "devices.per_round=5"],
        ["attack.kind=crash"],
        ['coding={kind="draco-cyclic",load=3}', 'compressor={kind="identity",dtype="float64"}'],
    ],
    ids=["compressed", "sampled", "silent", "longer-vectors"],
)
def test_has_the_saving_of_a_study(settings: list[str], tmp_path: Path) -> None:
    prepared = small(*settings)
    run_simulated(prepared, tmp_path)
    result = read_run(tmp_path)
    result = replace(result, bits=_payload_bits(prepared, result))

    traffic = RunContents(tmp_path).view()["traffic"]

    assert traffic["saving"] == pytest.approx(result.totals["two_way_saving"])
    assert traffic["setup"] is traffic["saving_with_setup"] is None


@pytest.mark.parametrize("per_process", [1, 2])
def test_float32_saves_nothing_unless_downloads_are_shared(
    per_process: int, tmp_path: Path
) -> None:
    run_simulated(small(*FLOAT32, coding=None), tmp_path, per_process)

    traffic = RunContents(tmp_path).view()["traffic"]

    assert traffic["float32"] == 3 * 2 * 4 * 6  # rounds, directions, bytes, Q
    assert (traffic["saving"] > 1) == traffic["has_shared_downloads"] == (per_process > 1)
    assert traffic["saving"] >= 1


def test_a_silent_device_saves_nothing(tmp_path: Path) -> None:
    run_simulated(small(*FLOAT32, "attack.kind=crash", coding=None), tmp_path)

    assert RunContents(tmp_path).view()["traffic"]["saving"] == 1


@needs_linux("TCP counters")
def test_adds_the_setup_bytes_to_both_sides(tmp_path: Path) -> None:
    prepared = small()
    purposes = run_on_loopback(prepared, tmp_path)["traffic"]["purposes"]
    attackers = byzantine_devices(prepared.experiment.devices, prepared.experiment.seed)
    honest = set(range(5)) - attackers

    def two_way_median(purpose: str, layer: str) -> float:
        rows: list[list[float]] = [way[layer] for way in purposes[purpose]["devices"].values()]
        return sum(median(row[device] for device in honest) for row in rows)

    traffic = RunContents(tmp_path).view()["traffic"]

    setup = two_way_median("setup", "tcp")
    payload = two_way_median("rounds", "payload")
    assert traffic["setup"] == traffic["float32_setup"] == setup > 0
    # A median may end in half a byte, which the dashboard rounds.
    assert traffic["overhead"] == pytest.approx(two_way_median("rounds", "tcp") - payload, abs=0.5)
    # In float32, 3 rounds × 2 directions × 6 parameters take 144 bytes.
    assert traffic["saving_with_setup"] == (144 + setup) / (payload + setup)


def test_counts_the_first_model_once_on_each_side(tmp_path: Path) -> None:
    summary = run_simulated(small(*FLOAT32, "downlink.delta=true", coding=None), tmp_path)
    payload = sum(layers["payload"][0] for layers in summary["devices"].values())

    traffic = RunContents(tmp_path).view()["traffic"]

    # The model has 6 parameters in float32. The baseline's 3 rounds already contain it.
    assert (traffic["setup"], traffic["float32_setup"]) == (24, 0)
    assert traffic["up"] + traffic["down"] + traffic["setup"] == payload
    assert traffic["saving_with_setup"] == 3 * 2 * 24 / payload


def test_counts_the_members_of_each_round(tmp_path: Path) -> None:
    run = RunFiles(tmp_path)
    (tmp_path / "run.json").write_text('{"parameters": 10, "warnings": []}')
    run.add({}, {"participants": [0, 2]})

    # Each participant receives and sends 10 float32 values, or 80 bytes in total. The three devices
    # have five participations together.
    assert RunContents(tmp_path).view()["traffic"]["float32"] == (3 + 2) / 3 * 80


def test_is_absent_if_the_size_of_the_model_is_unknown(tmp_path: Path) -> None:
    RunFiles(tmp_path).add({})

    assert RunContents(tmp_path).view()["traffic"] is None
