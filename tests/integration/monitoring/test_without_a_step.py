"""Runs in which every round is skipped: a failure to programs, and a result to studies."""

import json
from pathlib import Path
from typing import Any

import pytest
from support.cluster import PATIENCE_S, SMALL, devices, serving, write_experiment_file

import comlad
from comlad.errors import RoundError
from comlad_cli.main import main

pytestmark = pytest.mark.integration

# Two attackers, of which the code corrects one.
UNDECODABLE: dict[str, Any] = SMALL | {
    "devices": {"count": 5, "byzantine": [0, 1], "tolerate": 1, "deadline_s": PATIENCE_S},
    "coding": {"kind": "draco-cyclic", "load": 3},
    "attack": {"kind": "sign-flip"},
}
REASON = "decoding failed"


@pytest.mark.parametrize("engine", ["inprocess", pytest.param("processes", marks=pytest.mark.long)])
def test_run_prints_the_summary_and_fails(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], engine: str
) -> None:
    file = write_experiment_file(tmp_path, UNDECODABLE)

    with pytest.raises(SystemExit, match="1"):
        main(
            [
                "run",
                str(file),
                f"--engine={engine}",
                f"--out={tmp_path}/out",
                "--json",
                "--per-process=3",
            ]
        )

    printed = capsys.readouterr()
    assert json.loads(printed.out)["decode_failed"] == 10
    assert printed.err.count(REASON) == 1


def test_python_raises() -> None:
    with pytest.raises(RoundError, match=REASON):
        comlad.run(UNDECODABLE)


@pytest.mark.long
def test_the_server_fails_after_it_has_told_the_devices(tmp_path: Path) -> None:
    tables = UNDECODABLE | {"devices": {"count": 3, "quorum": 1, "deadline_s": 0.5}}
    del tables["attack"]

    with serving(tables, tmp_path) as server, devices(server.address, 0) as (device,):
        status, log = server.end()

        assert (status, device.wait(PATIENCE_S)) == (1, 0)
    assert REASON in log


@pytest.mark.long
@pytest.mark.usefixtures("no_figures")
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_a_study_has_the_numbers(tmp_path: Path, engine: str) -> None:
    study = {"name": "study", "seeds": 1, "engine": engine, "experiment": UNDECODABLE}

    comlad.study(study, out=tmp_path / "out")

    (kept,) = (tmp_path / "out" / "runs").glob("*.json")
    result = json.loads(kept.read_text())["result"]
    assert (result["failure"], result["skipped"], result["rounds"][-1]) == (None, 10, 10)
