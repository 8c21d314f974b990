"""Failed rounds, privacy budgets, iterators and schedules across real restarts."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S, free_address, serving, wait_for_released_states, wait_until
from support.loopback import loopback_server
from support.scripts import undo_script

import comlad
from comlad.errors import ComladError

pytestmark = [pytest.mark.integration, pytest.mark.long]

SCRIPT = [sys.executable, undo_script.__file__]


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    comlad.save_initial({"uses": np.zeros(undo_script.BATCHES)}, "initial.safetensors")


def experiment(rounds: int, **devices: Any) -> dict[str, Any]:
    return {
        "name": "undone",
        "rounds": rounds,
        "preset": "fedavg",
        "devices": {"count": 1, **devices},
        "problem": {"kind": "script", "initial": os.path.abspath("initial.safetensors")},
    }


def start(address: str, *command: str) -> subprocess.Popen[bytes]:
    """Start the script of device 0. Its log goes to the file "site.log"."""
    variables = {**os.environ, "COMLAD_SERVER": address, "COMLAD_DEVICE": "0"}
    with Path("site.log").open("ab") as log:
        return subprocess.Popen(command, env=variables, stderr=log)


def succeeds(address: str, *command: str) -> bool:
    with start(address, *command) as script:
        try:
            return script.wait(PATIENCE_S) == 0
        finally:
            script.kill()


def site_log() -> str:
    return Path("site.log").read_text("utf-8")


def uses_after(*starts: tuple[str, bool], rounds: int = 6) -> list[float]:
    """Start the script with each of these arguments and outcomes, and count the batches."""
    with loopback_server(experiment(rounds, quorum=1, too_few="wait"), Path()) as server:
        for arguments, is_success in starts:
            assert succeeds(server.address, *SCRIPT, *arguments.split()) == is_success, site_log()
        server.finish()
    uses: list[float] = np.load(server.out / "model.npy").tolist()
    return uses[:7]


def test_a_renewed_iterator_uses_each_batch_once() -> None:
    uses = uses_after(("loader kill:3", False), ("loader renew", True))

    assert uses == [1, 1, 1, 1, 1, 1, 0]


@pytest.mark.parametrize("failure", ["nan", "skip"])
def test_a_bad_batch_costs_one_round_even_if_the_script_is_killed_after_it(failure: str) -> None:
    arguments = f"loader renew {failure} kill:3"

    assert uses_after((arguments, False), (arguments, True)) == [1, 1, 0, 1, 1, 1, 0]


def test_a_batch_that_raises_is_tried_twice() -> None:
    arguments = "loader renew raise"

    uses = uses_after((arguments, False), (arguments, False), (arguments, True))

    assert uses == [1, 1, 0, 1, 1, 1, 1]


def test_a_stuck_counter_stops_the_script_and_moves_on_in_never_undo() -> None:
    uses = uses_after(("counter nan", False), ("spent nan", True), rounds=12)

    assert "5 rounds in a row have ended without an update" in site_log()
    assert uses == [2, 2, 0, 1, 1, 0, 0]


def test_noise_is_never_reused_after_kills_of_the_script_and_the_server(tmp_path: Path) -> None:
    address = free_address()
    tables = experiment(rounds=6, quorum=1, too_few="wait")
    options = "--resume", "--checkpoint-every", 50
    command = *SCRIPT, "counter", "wait:3"

    with serving(tables, tmp_path, *options, listen=address), start(address, *command) as script:
        try:
            wait_until(Path("wait-3").exists, "round 3")
        finally:
            script.kill()
    with serving(tables, tmp_path, *options, listen=address) as server:
        assert succeeds(address, *command), site_log()
        server.finish()

    batches, noise = np.loadtxt("updates", unpack=True)
    assert batches.tolist() == [0, 1, 2, 0, 1, 2, 3, 4, 5]
    assert noise.tolist() == np.random.default_rng(0).random(9).tolist()


@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_a_resumed_local_run_continues_its_noise(engine: str) -> None:
    tables = experiment(rounds=2, command=[*SCRIPT, "counter"])
    options: dict[str, Any] = {"out": "out", "engine": engine, "progress": False}

    comlad.run(tables, **options)
    comlad.run(tables, {"rounds": 4}, resume=True, **options)

    _, noise = np.loadtxt("updates", unpack=True)
    assert noise.tolist() == np.random.default_rng(0).random(4).tolist()


def test_lost_notes_are_refused_and_a_lost_directory_is_a_warning() -> None:
    with loopback_server(experiment(rounds=6, quorum=1, too_few="wait"), Path()) as server:
        assert not succeeds(server.address, *SCRIPT, "counter", "kill:3")
        wait_for_released_states(Path("state/comlad"))
        shutil.rmtree("state/comlad/notes")
        assert not succeeds(server.address, *SCRIPT, "counter")
        assert "the saved values of never_undo are missing" in site_log()

        wait_for_released_states(Path("state/comlad"))
        shutil.rmtree("state")
        assert succeeds(server.address, *SCRIPT, "counter"), site_log()
        server.finish()

    assert "privacy spending, may be incomplete" in (server.out / "summary.json").read_text("utf-8")


def test_no_update_leaves_if_never_undo_cannot_be_saved() -> None:
    Path("state/comlad").mkdir(parents=True)
    Path("state/comlad/notes").touch()

    with loopback_server(experiment(rounds=2), Path()) as server:
        assert not succeeds(server.address, *SCRIPT, "counter")
        assert "cannot save never_undo" in site_log()
        assert server.stop()["accepted"] == 0


_SCHEDULED = """
import math, os, sys, torch, comlad
from torch.optim.lr_scheduler import CosineAnnealingLR, ExponentialLR

model, state = torch.nn.Linear(1, 1), {}
accepted = os.environ["ACCEPTED"].split()
with comlad.join(model, state=state, accept_changes=accepted, version="1") as run:
    optimizer = torch.optim.SGD(model.parameters(), run.config["rate"])
    if "cosine" in sys.argv:
        scheduler = CosineAnnealingLR(optimizer, T_max=run.rounds)
    else:
        scheduler = ExponentialLR(optimizer, 0.9)
    state.update(optimizer=optimizer, scheduler=scheduler)
    for round in run:
        print(run.rounds, run.config["rate"])
        if accepted:
            decay = (1 + math.cos(math.pi * round.number / run.rounds)) / 2
            if "cosine" not in sys.argv:
                decay = 0.9**round.number
            for group in optimizer.param_groups:
                group["lr"] = run.config["rate"] * decay
        print(optimizer.param_groups[0]["lr"], file=open("rates", "a"))
        model(torch.ones(1)).backward()
        optimizer.step()
        round.send(samples=1)
        scheduler.step()
"""


@pytest.mark.torch
@pytest.mark.parametrize(
    ("schedule", "rate", "key", "expected"),
    [("cosine", 0.1, "rounds", 0.0422), ("exponential", 0.001, "script.rate", 0.000314)],
)
def test_a_changed_schedule_is_refused_and_the_advice_gives_the_right_rate(
    schedule: str, rate: float, key: str, expected: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    comlad.save_initial({"weight": np.zeros((1, 1), "f"), "bias": np.zeros(1, "f")}, "initial.st")
    tables = experiment(rounds=10, command=[sys.executable, "-c", _SCHEDULED, schedule])
    tables["problem"]["initial"] = os.path.abspath("initial.st")
    tables["script"] = {"rate": 0.1}
    changes = {"rounds": 20, "script.rate": rate}
    monkeypatch.setenv("ACCEPTED", "")
    comlad.run(tables, out="out", progress=False)

    with pytest.raises(ComladError, match=rf'accept_changes=\["{key}"\]'):
        comlad.run(tables, changes, out="out", resume=True, progress=False)
    assert len(np.loadtxt("rates")) == 10
    monkeypatch.setenv("ACCEPTED", key)
    comlad.run(tables, changes, out="out", resume=True, progress=False)

    assert np.loadtxt("rates")[11] == pytest.approx(expected, rel=0.002)
