"""Gradient coding for training scripts: `round.subsets` and `round.seed`."""

import json
import random
import signal
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import (
    PATIENCE_S,
    devices,
    run_comlad,
    serving,
    summary_in,
    wait_until,
    write_experiment_file,
)
from support.expected_errors import raises
from support.overrides import with_assignments
from support.scripts import coded_script
from support.scripts.coded_script import DIMENSION, LEARNING_RATE

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.permutation import draw_tasks
from comlad_server.monitoring.dashboard.contents import RunContents
from comlad_server.setup.prepare import prepare

pytestmark = [pytest.mark.integration, pytest.mark.long]

COUNT = 4
ROUNDS = 6
SHARED = {
    "name": "coded",
    "seed": 5,
    "rounds": ROUNDS,
    "devices": {"count": COUNT},
    "coding": {"load": 2},
    "aggregator": {"kind": "mean"},
    "compressor": {"kind": "identity", "dtype": "float64"},
}
ATTACKED = [
    "devices.byzantine=[1]",
    "attack.kind=sign-flip",
    'aggregator={kind="trimmed-mean",before=[{kind="nnm"}]}',
]
SPARSE = 'compressor={kind="random-sparsification",keep=0.5,dtype="float64"}'


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    comlad.save_initial({"w": np.zeros(DIMENSION)}, "initial.safetensors")
    rng = np.random.default_rng(0)
    features = rng.normal(scale=3, size=(COUNT, DIMENSION))
    np.savez("data.npz", features=features, targets=rng.normal(size=COUNT))


def scripts(*settings: str, habits: str = "") -> dict[str, Any]:
    command = [sys.executable, coded_script.__file__, *habits.split()]
    own = {
        "devices": {"count": COUNT, "command": command},
        "problem": {"kind": "script", "initial": "initial.safetensors"},
        "step": {"learning_rate": 1.0},
    }
    return with_assignments(SHARED | own, settings)


def built_in(*settings: str) -> dict[str, Any]:
    own = {
        "problem": {"kind": "linear-regression", "arrays": "data.npz"},
        "step": {"learning_rate": LEARNING_RATE},
    }
    return with_assignments(SHARED | own, settings)


def assert_matches_built_in(model: Any, *settings: str) -> None:
    expected = comlad.run(built_in(*settings), progress=False).model

    assert np.abs(expected).min() > 0
    np.testing.assert_allclose(model, expected, rtol=1e-11)


def logged(device: int) -> list[Any]:
    """The number, the seed and the subsets of each round that a script has trained."""
    lines = Path(f"rounds-{device}.jsonl").read_text().splitlines()
    return [json.loads(line) for line in lines]


@pytest.mark.parametrize(
    ("engine", "settings"),
    [
        ("inprocess", ["coding.load=1", "coding.tasks=redrawn", "devices.per_round=3"]),
        ("inprocess", [*ATTACKED, "attack.kind=ipm", SPARSE]),
        ("processes", [*ATTACKED, "coding.tasks=rotating", "downlink.permutation=own"]),
    ],
    ids=["sampled", "omniscient-compressed", "rotating-attacked"],
)
def test_one_sgd_step_matches_the_built_in_lad(engine: Any, settings: list[str]) -> None:
    model = comlad.run(scripts(*settings), engine=engine, progress=False).model

    assert_matches_built_in(model, *settings)


def test_restarts_of_the_server_and_of_a_device_change_nothing(tmp_path: Path) -> None:
    tables = scripts(f"devices.quorum={COUNT}", "devices.too_few=wait")
    Path("hold").touch()

    with ExitStack() as stack:

        def start_script_device(address: str, device: int) -> Any:
            options = ["--device", device, "--", sys.executable, coded_script.__file__, "hold:0"]
            return stack.enter_context(devices(address, None, options=options))[0]

        with serving(tables, tmp_path) as first:
            sites = [start_script_device(first.address, device) for device in range(COUNT)]
            wait_until(Path("holding").exists, "round 2")
            wait_until(lambda: len(logged(1)) == 3, "round 2 on device 1")
            first.process.send_signal(signal.SIGTERM)
            first.end()
        sites[1].terminate()
        sites[1].wait(PATIENCE_S)

        Path("hold").unlink()
        with serving(tables, tmp_path, "--resume", listen=first.address) as last:
            start_script_device(first.address, 1)
            last.finish()

    assert_matches_built_in(np.load("out/model.npy"))
    restarted = logged(1)
    assert restarted[2] == restarted[3]  # the repeated round
    seeds = {seed for device in range(COUNT) for _, seed, _ in logged(device)}
    assert len(seeds) == COUNT * ROUNDS


def test_without_coding_a_script_has_its_own_subset_and_overlap_keeps_the_seeds() -> None:
    alone = ["devices.count=2", "coding={}"]
    comlad.run(scripts(*alone), progress=False)
    comlad.run(scripts(*alone, "devices.overlap=true"), engine="processes", progress=False)
    comlad.run(scripts(*alone, "seed=6"), progress=False)

    rounds = logged(1)
    plain, overlapped, reseeded = (rounds[i : i + ROUNDS] for i in range(0, 3 * ROUNDS, ROUNDS))
    assert overlapped == plain
    assert [subsets for _, _, subsets in plain] == [[1]] * ROUNDS
    seeds = {seed for _, seed, _ in plain + reseeded}
    assert len(seeds) == 2 * ROUNDS
    for seed in seeds:
        random.Random(seed)
        np.random.RandomState(seed + 2**20)  # also with a rank


@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_a_script_that_ignores_its_subsets_ends_comlad_run(engine: str) -> None:
    file = write_experiment_file(Path.cwd(), scripts("devices.count=2", habits="ignore"))

    done = run_comlad("run", file, "--engine", engine, "--out=out")

    assert done.returncode == 1
    assert "failed: the script in round 0 raised ConfigError" in done.stderr
    assert "has not read this round's round.subsets" in done.stderr


def test_only_the_device_with_outdated_subsets_stops(caplog: pytest.LogCaptureFixture) -> None:
    tables = scripts("coding.tasks=rotating", habits="read-once:2 skip:3")

    comlad.run(tables, out="out", progress=False)

    assert "device 2 failed: the script in round 1" in caplog.text
    assert "has not read this round's round.subsets; read it in every round" in caplog.text
    assert summary_in(Path("out"))["accepted"] == ROUNDS + ROUNDS + 1 + (ROUNDS - 1)


def test_fixed_subsets_may_be_read_once() -> None:
    settings = ["coding.tasks=fixed", *ATTACKED]

    model = comlad.run(scripts(*settings, habits="read-once"), progress=False).model

    assert_matches_built_in(model, *settings)


def test_a_resumed_run_may_retire_a_device_but_keeps_its_number_of_subsets() -> None:
    comlad.run(scripts("rounds=1"), out="out", progress=False)

    with raises("mismatch", "devices.count"):
        comlad.run(scripts("devices.count=5"), out="out", resume=True, progress=False)
    comlad.run(scripts("devices.retired=[0]"), out="out", resume=True, progress=False)

    assert len(logged(0)) == 1
    trained = {k for device in (1, 2, 3) for *_, subsets in logged(device) for k in subsets}
    assert trained == set(range(COUNT))
    assert_dashboard_draws_the_logged_subsets()


def assert_dashboard_draws_the_logged_subsets() -> None:
    panel = RunContents(Path("out")).view()["coding"]

    retired, *others = panel["devices"]
    assert (retired["outcome"], retired["spans"]) == ("retired", [])
    for row in others:
        drawn = [k for start, end in row["spans"] for k in panel["permutation"][start:end]]
        number, _, subsets = logged(row["device"])[-1]
        assert (panel["round"], sorted(drawn)) == (number, subsets)


def test_comlad_check_assigns_the_subsets_of_the_real_run() -> None:
    tables = scripts("coding.tasks=rotating")
    file = write_experiment_file(Path.cwd(), tables)
    method = prepare(read_experiment(tables)).method

    done = run_comlad("check", "--experiment", file, "--device=3", "--set=rounds=4")

    assert done.returncode == 0, done.stderr
    assert [number for number, _, _ in logged(3)] == [0, 1, 2, 3, 2, 3]
    for number, _, subsets in logged(3):
        assert subsets == method.coding.subsets(*draw_tasks(method, 5, number))[3].tolist()


def test_comlad_check_fails_a_script_that_ignores_its_subsets() -> None:
    file = write_experiment_file(Path.cwd(), scripts(habits="ignore"))

    done = run_comlad("check", "--experiment", file)

    assert done.returncode == 1
    assert "has not read this round's round.subsets" in done.stderr
