"""The installed programs, each in a new interpreter. Most other tests fork them instead."""

import sys
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
from support.cluster import PATIENCE_S, SMALL, Process, free_address, running, write_experiment_file
from support.overrides import with_assignments
from support.parity import assert_same_run

pytestmark = pytest.mark.integration

ATTACK = ["devices.byzantine=[3]", "attack.kind=sign-flip", "aggregator.kind=median"]


def executable(name: str, *arguments: object) -> AbstractContextManager[Process]:
    program = Path(sys.executable).with_name(name)
    return running([str(program), *map(str, arguments)])


def test_the_server_and_both_device_programs_agree_with_comlad_run(tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, with_assignments(SMALL, ATTACK))
    address = free_address()
    served = tmp_path / "served"
    simulated = tmp_path / "simulated"
    server_options = ["--experiment", file, "--listen", address, "--stay=0", "--out", served]
    attacker_options = ["--server", address, "--device=3", "--experiment", file]
    run_options = ["--engine=inprocess", "--per-process=3", "--out", simulated]

    with (
        executable("comlad-server", *server_options) as server,
        executable("comlad-device", "--server", address, "--device=0-2") as honest,
        executable("comlad-byzantine", *attacker_options) as attacker,
        executable("comlad", "run", file, *run_options) as simulation,
    ):
        statuses = [each.wait(PATIENCE_S) for each in (server, honest, attacker, simulation)]

    assert statuses == [0, 0, 0, 0]
    assert_same_run(served, simulated)
