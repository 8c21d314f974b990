"""Buffers are never compressed, so they are neither a loss nor a saving compared with float32."""

import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from support.cluster import run_comlad, write_experiment_file

import comlad
from comlad_cli.study.run_result import read_run
from comlad_server.monitoring.dashboard.contents import RunContents

pytestmark = pytest.mark.integration

Q = 10
SCRIPT = """
import comlad, numpy as np
model = {{"w": np.zeros(10, np.float32), "codes": np.zeros(100, "{dtype}")}}
with comlad.join(model, buffers=["codes"]) as run:
    for round in run:
        model["w"] += 1
        {change}
        round.send(samples=5)
"""
ALWAYS = 'model["codes"] += 1'


def run(
    directory: Path, change: str, *options: str, dtype: str = "float32", engine: str = "inprocess"
) -> str:
    """Run two scripts without compression, unless `options` add it, and return the output."""
    model = {"w": np.zeros(Q, np.float32), "codes": np.zeros(100, dtype)}
    comlad.save_initial(model, directory / "initial.safetensors", buffers=["codes"])
    command = [sys.executable, "-c", SCRIPT.format(dtype=dtype, change=change)]
    tables = {
        "name": "scripts",
        "rounds": 5,
        "preset": "fedavg",
        "devices": {"count": 2, "command": command, "deadline_s": 1000.0},
        "problem": {"kind": "script", "initial": "initial.safetensors"},
    }
    file = write_experiment_file(directory, tables)
    done = run_comlad("run", file, "--engine", engine, "--out", directory / "out", *options)
    assert done.returncode == 0, done.stderr
    return done.stdout


def savings(out: Path) -> dict[str, float]:
    """The savings that the dashboard and a study show."""
    traffic = RunContents(out).view()["traffic"]
    result = read_run(out)
    sent_bits = 8 * result.per_round("up", "payload") / Q
    totals = replace(result, bits=(sent_bits, np.nan)).totals
    return {
        "dashboard": traffic["saving"],
        "study": totals["two_way_saving"],
        "uplink": totals["saving"],
    }


@pytest.mark.parametrize(
    ("change", "dtype", "engine", "rounds"),
    [
        pytest.param(
            'model["codes"][run.device :: 9] += round.number % 2',
            "float32",
            "inprocess",
            5,
            id="some-values-in-some-rounds",
        ),
        pytest.param(ALWAYS, "float64", "processes", 5, id="always", marks=pytest.mark.long),
        pytest.param(ALWAYS, "int64", "inprocess", 1, id="one-round", marks=pytest.mark.long),
    ],
)
def test_an_uncompressed_run_saves_nothing(
    change: str, dtype: str, engine: str, rounds: int, tmp_path: Path
) -> None:
    printed = run(tmp_path, change, f"--set=rounds={rounds}", dtype=dtype, engine=engine)

    assert "none: 1.0× as much payload as uncompressed float32" in printed
    assert savings(tmp_path / "out") == pytest.approx({"dashboard": 1, "study": 1, "uplink": 1})


@pytest.mark.long
def test_constant_buffers_are_sent_once_on_both_sides(tmp_path: Path) -> None:
    run(tmp_path, "pass")

    traffic = RunContents(tmp_path / "out").view()["traffic"]

    assert traffic["float32_setup"] == 100 * 4
    assert traffic["saving"] == 1
    assert traffic["saving_with_setup"] == 1


@pytest.mark.long
def test_buffers_dilute_the_saving_of_compression(tmp_path: Path) -> None:
    run(tmp_path, ALWAYS, "--set=downlink.dtype=float16")

    # Both sides have 400 bytes of buffers in each direction, and a sample count of 8 bytes.
    attached = 2 * 400 + 8
    expected = (8 * Q + attached) / (4 * Q + 2 * Q + attached)
    assert savings(tmp_path / "out") == pytest.approx(
        {"dashboard": expected, "study": expected, "uplink": 1}
    )
