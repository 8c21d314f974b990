"""The default defense stops an attacker, and every launcher names it once."""

import subprocess
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from support.cluster import run_comlad, running
from support.expected_errors import raises
from support.study_samples import run_study

import comlad
from comlad.experiment.files import read_experiment_file
from comlad_cli.bandwidth.measurement import bandwidth_study
from comlad_deploy.kubernetes import Deployment, write_manifests
from comlad_deploy.local import module_command

pytestmark = [pytest.mark.central, pytest.mark.integration]

DEFAULT = 'the default defense for f > 0 sets aggregator.kind = "history-filter"'
WARNING = "the mean ignores f"
MEAN = {"aggregator.kind": "mean"}
FILE = Path("experiment.toml")
TINY: dict[str, Any] = {
    "rounds": 2,
    "devices": {"count": 4, "tolerate": 1},
    "problem": {"kind": "linear-regression", "dimension": 4},
    "step": {"learning_rate": 0.01},
}


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    FILE.write_text(tomli_w.dumps(TINY))


def test_one_attacker_of_five_ruins_only_the_named_mean() -> None:
    tables = {
        "rounds": 60,
        "devices": {"count": 5, "byzantine": [4], "tolerate": 1},
        "problem": {"kind": "softmax-regression", "data": "digits", "split": "iid"},
        "attack": {"kind": "sign-flip", "factor": -4.0},
        "step": {"learning_rate": 1.0},
        "evaluation": {"every": 60},
    }

    defended = comlad.run(tables, progress=False).summary["accuracy"]
    undefended = comlad.run(tables, MEAN, progress=False).summary["accuracy"]

    assert defended > 0.9
    assert undefended < 0.3


@pytest.mark.parametrize("progress", [True, False])
def test_the_python_api_names_it(progress: bool, capsys: pytest.CaptureFixture[str]) -> None:
    comlad.run(TINY, progress=progress)

    assert capsys.readouterr().err.count(DEFAULT) == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--engine=inprocess --json", DEFAULT),
        ("--engine=processes", DEFAULT),
        ("--engine=processes --set=aggregator.kind=mean", WARNING),
    ],
)
def test_comlad_run_says_it_once(options: str, expected: str) -> None:

    done = run_comlad("run", FILE.name, "--per-process=4", *options.split())

    assert done.returncode == 0, done.stderr
    output = done.stdout + done.stderr
    assert output.count(expected) == 1
    assert output.count(DEFAULT) + output.count(WARNING) == 1


@pytest.mark.long
def test_the_server_names_it_even_at_the_log_level_of_compose() -> None:
    command = module_command("comlad_server", f"--experiment={FILE}")
    command += ["--listen=127.0.0.1:0", "--log-level=warning"]

    with running(command, stderr=subprocess.PIPE) as server:
        assert server.stderr is not None
        first_line = server.stderr.readline()

    assert DEFAULT in first_line


@pytest.mark.long
def test_a_study_says_each_once(caplog: pytest.LogCaptureFixture) -> None:
    axes = {
        "rule": {"default": {}, "mean": {"aggregator": {"kind": "mean"}}},
        "f": {str(f): {"devices": {"count": 7, "tolerate": f}} for f in (0, 1, 2)},
    }
    Path("study.toml").write_text(tomli_w.dumps({"seeds": 2, "experiment": TINY, "axis": axes}))

    run_study(Path("study.toml"), Path("out"), dry_run=True)

    unequal, warning = caplog.messages
    assert "has f = 0" in unequal
    assert WARNING in warning


def test_comlad_bandwidth_leaves_it_to_its_study(capsys: pytest.CaptureFixture[str]) -> None:
    study = bandwidth_study(files=[FILE], loopback=True)

    (method,) = study.axes["method"].values()
    assert "aggregator" not in method
    assert DEFAULT not in capsys.readouterr().err


def test_comlad_kubernetes_names_it() -> None:
    deployment = Deployment(read_experiment_file(FILE))

    description = write_manifests(deployment, Path("manifests"))

    assert description.count(DEFAULT) == 1


def test_a_run_that_used_the_mean_is_resumed_only_if_the_mean_is_named() -> None:
    comlad.run(TINY, MEAN, out="out")

    with raises("mismatch", "aggregator.kind") as caught:
        comlad.run(TINY, {"rounds": 3}, out="out", resume=True)

    assert "was written with [aggregator] kind = 'mean'" in str(caught.value)
    assert comlad.run(TINY, MEAN | {"rounds": 3}, out="out", resume=True).summary["rounds"] == 3


@pytest.mark.parametrize(("before", "after"), [(0, 1), (1, 0)])
def test_a_resume_with_a_different_f_names_f_as_the_change(before: int, after: int) -> None:
    comlad.run(TINY, {"devices.tolerate": before}, out="out")

    with raises("mismatch", "devices.tolerate"):
        comlad.run(TINY, {"devices.tolerate": after, "rounds": 3}, out="out", resume=True)
