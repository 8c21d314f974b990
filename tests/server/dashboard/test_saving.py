"""The dashboard's comparison with float32 agrees with the tables of studies."""

from dataclasses import replace
from pathlib import Path

import pytest
from support.loopback import run_on_loopback
from support.parity import run_simulated
from support.run_files import RunFiles
from support.samples import small

from comlad_lab.study._run_result import read_run
from comlad_lab.study._workers import _payload_bits
from comlad_server.dashboard._contents import RunContents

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
    _, result = read_run(tmp_path)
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

    assert traffic["float32"] == 3 * 5 * 2 * 4 * 6  # rounds, devices, directions, bytes, Q
    assert (traffic["saving"] > 1) == traffic["has_shared_downloads"] == (per_process > 1)
    assert traffic["saving"] >= 1


def test_a_silent_device_saves_nothing(tmp_path: Path) -> None:
    run_simulated(small(*FLOAT32, "attack.kind=crash", coding=None), tmp_path)

    assert RunContents(tmp_path).view()["traffic"]["saving"] == 1


def test_adds_the_setup_bytes_to_both_sides(tmp_path: Path) -> None:
    summary = run_on_loopback(small(), tmp_path)
    setup = summary["setup"]["up"]["tcp"] + summary["setup"]["down"]["tcp"]
    payload = sum(layers["payload"] for layers in summary["bytes"].values())
    tcp = sum(layers["tcp"] for layers in summary["bytes"].values())

    traffic = RunContents(tmp_path).view()["traffic"]

    assert traffic["setup"] == setup > 0
    assert traffic["overhead"] == tcp - payload
    # In float32, 3 rounds × 5 devices × 2 directions × 6 parameters take 720 bytes.
    assert traffic["saving_with_setup"] == (720 + setup) / (payload + setup)


def test_counts_the_members_of_each_round(tmp_path: Path) -> None:
    run = RunFiles(tmp_path)
    (tmp_path / "run.json").write_text('{"parameters": 10, "warnings": []}')
    run.add({}, {"participants": [0, 2]})

    # Each participant receives and sends 10 float32 values, or 80 bytes in total.
    assert RunContents(tmp_path).view()["traffic"]["float32"] == (3 + 2) * 80


def test_is_absent_if_the_size_of_the_model_is_unknown(tmp_path: Path) -> None:
    RunFiles(tmp_path).add({})

    assert RunContents(tmp_path).view()["traffic"] is None
