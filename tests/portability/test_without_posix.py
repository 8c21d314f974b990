"""Real runs on a system without the POSIX interfaces.

On Windows the programs run as they are. Elsewhere, sitecustomize.py removes those interfaces from
every process that these tests start. The tests use nothing else that Windows lacks.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tomli_w
from scripts import training_script
from support.cluster import PATIENCE_S, free_address, wait_until

import comlad
from comlad_lab.subcommands import COMMANDS

pytestmark = pytest.mark.integration

ENVIRONMENT = {
    "PYTHONIOENCODING": "cp1252",  # the encoding of a pipe on many Windows systems
    # Under make coverage, the measurement would import `signal` before sitecustomize.py runs.
    "COVERAGE_PROCESS_CONFIG": "",
    **({} if sys.platform == "win32" else {"PYTHONPATH": str(Path(__file__).parent)}),
}
COMLAD = "-m", "comlad_lab.cli"
EXPERIMENT: dict[str, Any] = {
    "rounds": 6,
    "devices": {"count": 4, "byzantine": [3]},
    "problem": {"kind": "linear-regression"},
    "estimator": {"kind": "momentum"},
    "aggregator": {"kind": "median"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 1e-6},
}
SCRIPTS: dict[str, Any] = {
    "rounds": 3,
    "preset": "fedavg",
    "devices": {"count": 2, "command": ["python", training_script.__file__]},
    "problem": {"kind": "script", "initial": "initial.safetensors"},
}


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write("run.toml", EXPERIMENT)


def write(name: str, tables: dict[str, Any]) -> None:
    Path(name).write_text(tomli_w.dumps(tables), "utf-8")


@contextmanager
def started(*arguments: str, **variables: str) -> Iterator["subprocess.Popen[str]"]:
    with subprocess.Popen(
        [sys.executable, *arguments],
        env=os.environ | ENVIRONMENT | variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="cp1252",
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(process: "subprocess.Popen[str]", status: int = 0) -> str:
    output = process.communicate(timeout=3 * PATIENCE_S)[0]
    assert process.returncode == status, output
    assert "Traceback" not in output, output
    return output


def python(*arguments: str, status: int = 0) -> str:
    with started(*arguments) as process:
        return output_of(process, status)


def over_grpc(*devices: tuple[str, ...]) -> str:
    """Run comlad-server on run.toml with one process for each device; return their output."""
    address = free_address()
    server = "-m", "comlad_server", "--experiment=run.toml", "--listen", address, "--out", "grpc"
    with ExitStack() as stack:
        processes = [stack.enter_context(started(*server, "--checkpoint-every=2"))]
        for id, words in enumerate(devices):
            variables = {"COMLAD_SERVER": address, "COMLAD_DEVICE": str(id)}
            processes.append(stack.enter_context(started(*words, **variables)))
        wait_until(lambda: any(each.poll() is not None for each in processes), "an exit")
        return "".join(map(output_of, sorted(processes, key=lambda each: not each.returncode)))


def assert_usual_model(directory: str) -> None:
    """Compare a run's model with that of run.toml in this process, which has all interfaces."""
    expected = comlad.run("run.toml").model
    assert expected.any()
    np.testing.assert_array_equal(np.load(Path(directory, "model.npy")), expected)


@pytest.mark.long
def test_every_command_can_be_imported_without_them() -> None:
    functions = [command.function for command in COMMANDS]
    code = f"""
import importlib.util, os, pkgutil, signal, socket
assert not (hasattr(signal, "SIGHUP") or hasattr(os, "fork") or hasattr(socket, "AF_UNIX"))
assert not any(map(importlib.util.find_spec, ["fcntl", "resource", "uvloop"]))
for name in {functions} + ["comlad_device.byzantine:", "comlad_server._server:", "comlad:join"]:
    pkgutil.resolve_name(name)
"""
    python("-c", code)


@pytest.mark.long
def test_a_run_that_is_killed_releases_its_directory_and_resumes() -> None:
    run = *COMLAD, "run", "run.toml", "--engine=inprocess", "--out=out", "--resume"
    with started(*run, "--set=rounds=1000000", "--checkpoint-every=2") as first:
        wait_until(lambda: any(Path().glob("out/*/round-*.npz")) or bool(first.poll()), "a round")
        assert "another run is writing to" in python(*run, "--set=rounds=1000000", status=2)
    rounds = Path("out/rounds.jsonl").read_bytes().count(b"\n") + 3
    write("run.toml", EXPERIMENT | {"rounds": rounds})

    python(*run)

    assert_usual_model("out")


@pytest.mark.long
def test_the_python_api_and_the_reports_work() -> None:
    python("-c", "import comlad; comlad.run('run.toml', out='out')")

    assert_usual_model("out")
    python(*COMLAD, "report", "out", "--replay")
    python(*COMLAD, "keys", "keys", "--devices=2")
    python(*COMLAD, "track", "out")
    assert "trimmed-mean" in python(*COMLAD, "list")  # which prints Greek letters


@pytest.mark.long
def test_a_study_runs_in_worker_processes() -> None:
    python(*COMLAD, "study", "demo.toml", "--engine=inprocess", "--set=rounds=3", "--jobs=2")

    (results,) = Path().glob("out/**/results.json")
    assert "failure" not in results.read_text("utf-8").replace('"failure": null', "")


@pytest.mark.long
def test_honest_and_byzantine_devices_train_over_grpc_and_save_their_state() -> None:
    optimizer = {"kind": "sgd", "learning_rate": 1e-6, "momentum": 0.5}
    local = {"local": {"steps": 2, "optimizer": optimizer}, "step": {"learning_rate": 1.0}}
    problem = {"problem": {"kind": "softmax-regression", "data": "iris"}}
    write("run.toml", EXPERIMENT | local | problem | {"estimator": {"kind": "plain"}})
    honest = "-m", "comlad_device", "--state=state", "--cache=cache"

    log = over_grpc(*[honest] * 3, ("-m", "comlad_device.byzantine", "--attack=sign-flip"))

    assert "cannot" not in log
    assert any(Path("cache").iterdir())
    assert_usual_model("grpc")


@pytest.mark.long
def test_scripts_join_a_server_and_the_in_process_engine() -> None:
    comlad.save_initial(training_script.new_model(), "initial.safetensors")
    write("run.toml", SCRIPTS)

    over_grpc(*[(training_script.__file__,)] * 2)
    python(*COMLAD, "run", "run.toml", "--engine=inprocess", "--out=inprocess")

    assert_usual_model("grpc")
    assert_usual_model("inprocess")


@pytest.mark.long
def test_ctrl_c_reaches_a_program_during_a_computation() -> None:
    code = """
import signal, threading
from comlad.system.signals import exit_in_time, handle_signals

stopped = threading.Event()
with exit_in_time(130, stop=lambda number: stopped.set()), handle_signals():
    signal.raise_signal(signal.SIGINT)
    assert stopped.wait(60)
    signal.raise_signal(signal.SIGINT)
    threading.Event().wait(60)
"""
    python("-c", code, status=130)


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "fix"),
    [
        ("run run.toml", "--engine inprocess"),
        ("study demo.toml", "--engine inprocess"),
        ("demo", "comlad study demo.toml --engine inprocess"),
        ("dashboard .", "comlad report DIR"),
        ("run run.toml --engine=inprocess --open", "comlad report DIR"),
        ("run run.toml --engine=inprocess --track=tensorboard", "comlad track DIR"),
    ],
)
def test_a_feature_that_needs_them_names_an_alternative(words: str, fix: str) -> None:
    message = python(*COMLAD, *words.split(), status=2).splitlines()[-1]

    assert "requires Linux, macOS or WSL" in message
    assert fix in message
    assert not Path("out").exists()
