"""Rollbacks over gRPC."""

from itertools import repeat
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S, devices, free_address, read_rounds, serving, wait_until
from support.loopback import loopback_server
from support.parity import run_simulated
from support.scripts.marker_attack import MARKED, marked

from comlad.experiment.toml_tables import read_experiment
from comlad_cli.commands.watch import status_line
from comlad_cli.engines.replay import replay_run
from comlad_server.audit.history import History
from comlad_server.records.audit_text import describe_audits
from comlad_server.records.events.defense import RollbackDecided
from comlad_server.records.reader import RunReader
from comlad_server.records.summary import Summary
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.integration

DEVICES = {"count": 5, "byzantine": [1], "deadline_s": PATIENCE_S}
TOP_K = {
    "estimator": {"kind": "plain", "biased": True},
    "compressor": {"kind": "top-k", "keep": 0.5},
}
ADAMW = {"steps": 2, "optimizer": {"kind": "adamw", "learning_rate": 0.01, "stateless": True}}
SENTENCE = "rolled back 9 rounds in round 12, to before round 4"

KILLED_STEP = '''
import itertools, os, pathlib, signal
from dataclasses import dataclass

steps = itertools.count()

@dataclass(frozen=True)
class Killed:
    """Gradient descent in a server that is killed once, before step number `at`."""

    at: int

    def __call__(self, model, aggregate, round, state):
        if next(steps) == self.at and not (flag := pathlib.Path(__file__ + ".killed")).exists():
            flag.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return model - 0.1 * aggregate, state
'''


def assert_is_clean_and_repeatable(out: Path) -> None:
    assert not np.load(out / "model.npy")[MARKED].any()
    list((run := RunReader(out)).read())
    assert replay_run(run).is_exact
    assert SENTENCE in status_line(run.status())


@pytest.mark.parametrize(
    "changes",
    [
        TOP_K | {"downlink": {"bits": 8}},
        pytest.param(
            {"step": {"kind": "adam", "learning_rate": 0.01}, "downlink": {"delta": True}},
            marks=pytest.mark.long,
        ),
        pytest.param({"local": ADAMW}, marks=pytest.mark.torch),
    ],
)
def test_rolls_back_as_in_one_process(tmp_path: Path, changes: dict[str, Any]) -> None:
    prepared = prepare(read_experiment(marked(4, 11, devices=DEVICES, **changes)))

    with loopback_server(prepared, tmp_path) as server, server.devices([0, 2], [3, 4]):
        server.connect([1])
        summary = server.finish()

    simulated = run_simulated(prepared, tmp_path / "simulated")
    assert all(summary[key] == simulated[key] for key in ("model_sha256", "audit", "faults"))
    assert "lost_states" not in summary
    assert_is_clean_and_repeatable(server.out)
    (event,) = [each for each in server.events if isinstance(each, RollbackDecided)]
    assert event.reason.startswith(SENTENCE)
    lines = read_rounds(server.out)
    assert summary["bytes"]["up"]["payload"] == sum(x["bytes"]["up"]["payload"] for x in lines)


@pytest.mark.long
def test_a_run_that_is_stopped_during_the_search_says_so_and_resumes(tmp_path: Path) -> None:
    tables = marked(4, 11, devices=DEVICES)

    with pytest.MonkeyPatch.context() as patch, loopback_server(tables, tmp_path) as server:
        patch.setattr(History, "find_wrong_reply", lambda *_: repeat(None))  # it never ends
        with server.devices([0, 2, 3, 4]):
            server.connect([1])
            wait_until(lambda: server.count("searching") > 0, "the search")
            server.stop()
    assert "may contain wrong updates" in describe_audits(Summary.from_json(server.summary()))[0]

    with loopback_server(tables, tmp_path, resume=True) as server, server.devices([0, 2, 3, 4]):
        server.finish()

    assert_is_clean_and_repeatable(server.out)


@pytest.mark.long
@pytest.mark.parametrize(("step", "every"), [(12, 4), (14, 5), (17, 5)])
def test_survives_a_killed_server(tmp_path: Path, step: int, every: int) -> None:
    """Step 12 lies between the search and the restoration of the model."""
    (file := tmp_path / "killed.py").write_text(KILLED_STEP)
    tables = marked(4, 11, devices=DEVICES, step={"kind": f"{file}:Killed", "at": step}, **TOP_K)
    address = free_address()
    attack = "--attack", f"{tables['attack']['kind']}", "--set", "schedule.rounds=[4, 11]"
    options = "--checkpoint-every", every

    with (
        devices(address, "0,2-4"),
        devices(address, 1, options=attack, program="comlad_device.byzantine"),
    ):
        with serving(tables, tmp_path, *options, listen=address) as first:
            assert first.end()[0] == -9
        with serving(tables, tmp_path, *options, "--resume", listen=address) as second:
            summary = second.finish()

    assert (summary["rounds"], len(summary["audit"]["caught"])) == (21, 1)
    assert "lost_states" not in summary
    assert_is_clean_and_repeatable(second.out)


def test_rolls_back_a_model_on_which_all_honest_updates_overflow(tmp_path: Path) -> None:
    """The attack moves the weights so far that the next gradients exceed the range of float64."""
    tables = {
        "rounds": 3,
        "devices": DEVICES | {"too_few": "wait", "quorum": 3},
        "problem": {"kind": "linear-regression", "dimension": 6},
        "compressor": {"dtype": "float64"},
        "aggregator": {"kind": "mean"},
        "step": {"learning_rate": 1},
        "attack": {"kind": "constant", "value": 1e308, "schedule": {"rounds": [1]}},
        "evaluation": {"every": 1},
        "audit": {"per_round": 5, "closing": 0},
    }
    prepared = prepare(read_experiment(tables))

    with loopback_server(prepared, tmp_path) as server, server.devices([0, 2], [3, 4]):
        server.connect([1])
        summary = server.finish()

    assert summary["skipped"]["rounds"] == 1
    assert [rollback["restored"] for rollback in summary["audit"]["rollbacks"]] == [1]
    assert summary["model_sha256"] == run_simulated(prepared, tmp_path / "alone")["model_sha256"]
    run = RunReader(server.out)
    list(run.read())
    assert replay_run(run).is_exact
