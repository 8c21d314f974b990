"""The main commands with real processes. These tests run on every system, and also under Wine."""

import json
import re
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import numpy as np
import psutil
import pytest
import tomli_w
from support.cluster import LONG_PATIENCE_S, PATIENCE_S, free_address, wait_until
from support.consoles import output_of, press_ctrl_c, python, started
from support.scripts import training_script

import comlad
from comlad.system.programs import program_search_path
from comlad.system.watchdog import marked_processes, new_marker
from comlad_cli.subcommands import COMMANDS

pytestmark = [pytest.mark.integration, pytest.mark.long]

COMLAD = "-m", "comlad_cli.main"
RUN = *COMLAD, "run", "run.toml", "--out=out"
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


def wait_while_running(process: subprocess.Popen[str], condition: Callable[[], bool]) -> None:
    """Wait for a condition, and show the output of the process if it exits first."""
    # Under Wine, each of a run's processes needs several seconds to start.
    deadline = time.monotonic() + LONG_PATIENCE_S
    while not condition() and process.poll() is None:
        assert time.monotonic() < deadline, "the run makes no progress"
        time.sleep(0.05)
    assert process.poll() is None, output_of(process)


def recorded_rounds(pattern: str = "out/rounds.jsonl") -> int:
    return sum(file.read_bytes().count(b"\n") for file in Path().glob(pattern))


def summary(directory: str | Path = "out") -> dict[str, Any]:
    fields: dict[str, Any] = json.loads(Path(directory, "summary.json").read_bytes())
    return fields


def over_grpc(*devices: tuple[str, ...]) -> str:
    """Run comlad-server on run.toml with one process for each device; return their output."""
    address = free_address()
    server = "-m", "comlad_server", "--experiment=run.toml", "--listen", address, "--out", "grpc"
    with ExitStack() as stack:
        processes = [stack.enter_context(started(*server, "--checkpoint-every=2"))]
        for id, words in enumerate(devices):
            variables = {"COMLAD_SERVER": address, "COMLAD_DEVICE": str(id)}
            processes.append(stack.enter_context(started(*words, **variables)))
        wait_until(
            lambda: any(each.poll() is not None for each in processes), "an exit", LONG_PATIENCE_S
        )
        return "".join(map(output_of, sorted(processes, key=lambda each: not each.returncode)))


def assert_usual_model(directory: str) -> None:
    """Compare a run's model with that of run.toml in this process."""
    expected = comlad.run("run.toml").model
    assert expected.any()
    np.testing.assert_array_equal(np.load(Path(directory, "model.npy")), expected)


def test_every_command_can_be_imported() -> None:
    functions = [command.function for command in COMMANDS]
    code = f"""
import pkgutil
for name in {functions} + ["comlad_device.byzantine:", "comlad_server.server:", "comlad:join"]:
    pkgutil.resolve_name(name)
"""
    python("-c", code)


@pytest.mark.parametrize("engine", ["processes", "inprocess"])
def test_ctrl_c_ends_all_processes_and_the_run_resumes_exactly(engine: str) -> None:
    # Without periodic checkpoints, only a clean stop saves the model and the devices' momentum.
    run = *RUN, f"--engine={engine}", "--checkpoint-every=1000000"
    marker = new_marker()
    with started(*run, "--set=rounds=1000000", **{marker: "1"}) as first:
        wait_while_running(first, lambda: recorded_rounds() >= 3)
        press_ctrl_c(first)
        output_of(first, status=130)
    assert not marked_processes(marker)
    stopped_at = summary()["rounds"]
    write("run.toml", EXPERIMENT | {"rounds": stopped_at + 3})

    python(*run, "--resume")

    assert [restart["round"] for restart in summary()["resumed"]] == [stopped_at]
    assert_usual_model("out")


@pytest.mark.parametrize("engine", ["processes", "inprocess"])
def test_a_killed_run_leaves_no_process_and_resumes(engine: str) -> None:
    run = *RUN, f"--engine={engine}", "--resume"
    marker = new_marker()
    with started(*run, "--set=rounds=1000000", "--checkpoint-every=2", **{marker: "1"}) as first:
        wait_while_running(first, lambda: recorded_rounds() >= 5)
        assert "another run is writing to" in python(*run, "--set=rounds=1000000", status=2)
        first.kill()
        wait_until(lambda: not marked_processes(marker), "the end of all processes")
    write("run.toml", EXPERIMENT | {"rounds": recorded_rounds() + 3})

    python(*run)

    assert_usual_model("out")


@pytest.mark.parametrize("engine", ["processes", "inprocess"])
def test_ctrl_c_ends_scripts_with_their_children_and_the_run_resumes(engine: str) -> None:
    # The experiment names no initial model, so the launcher takes it from the script.
    command = [*SCRIPTS["devices"]["command"], "fork:1:1", "wait:1:1"]
    devices = {"count": 2, "command": command}
    write("run.toml", SCRIPTS | {"devices": devices, "problem": {"kind": "script"}})
    run = *RUN, f"--engine={engine}"
    marker = new_marker()
    with started(*run, **{marker: "1"}) as first:
        wait_while_running(first, Path("waiting-1").exists)
        press_ctrl_c(first)
        output_of(first, status=130)
    wait_until(lambda: not marked_processes(marker), "the end of all processes")
    comlad.save_initial(training_script.new_model(), "initial.safetensors")
    write("run.toml", SCRIPTS | {"problem": {"kind": "script"}})

    python(*run, "--resume")

    assert summary()["resumed"]
    assert_usual_model("out")


def test_a_child_that_outlives_its_script_does_not_keep_the_run_open() -> None:
    devices = {"count": 1, "command": [*SCRIPTS["devices"]["command"], "fork:0:1"]}
    write("run.toml", SCRIPTS | {"devices": devices, "problem": {"kind": "script"}})
    marker = new_marker()

    with started(*RUN, **{marker: "1"}) as process:
        output_of(process)

    assert Path("child").exists()
    assert not marked_processes(marker)


def test_ctrl_c_stops_the_server_of_a_study_before_the_command_exits() -> None:
    # The demo is such a study too. This one keeps its runs in a temporary directory.
    scratch = Path("scratch").absolute()
    scratch.mkdir()
    marker = new_marker()
    study = *COMLAD, "bandwidth", "run.toml", "--loopback", "--rounds=1000000"
    with started(*study, TMPDIR=str(scratch), **{marker: "1"}) as process:
        wait_while_running(process, lambda: recorded_rounds("scratch/**/rounds.jsonl") >= 3)
        press_ctrl_c(process)
        output_of(process, status=130)

    assert not marked_processes(marker)
    assert not any(scratch.iterdir())


def test_ctrl_c_stops_a_study_whose_workers_are_starting() -> None:
    # Such a worker dies of Ctrl-C, and must not be replaced by one that runs for hours.
    marker = new_marker()
    study = *COMLAD, "study", "demo.toml", "--engine=inprocess", "--set=rounds=10000000", "--jobs=2"

    def has_worker() -> bool:
        with suppress(psutil.Error):
            return any("spawn_main" in str(each.cmdline()) for each in marked_processes(marker))
        return False

    with started(*study, **{marker: "1"}) as process:
        wait_while_running(process, has_worker)
        press_ctrl_c(process)
        process.communicate(timeout=LONG_PATIENCE_S)

    assert process.returncode == 130
    assert not marked_processes(marker)


def test_bandwidth_counts_the_messages_on_loopback() -> None:
    output = python(*COMLAD, "bandwidth", "run.toml", "--loopback")

    assert "bytes of the median honest device on loopback" in output
    assert ("Message bytes of" in output) == (sys.platform != "linux")


def test_a_run_serves_its_dashboard_and_logs_to_a_tracker() -> None:
    browser = f'"{Path(sys.executable).as_posix()}" -c pass %s'
    arguments = *RUN, "--engine=inprocess", "--set=rounds=1000000", "--open", "--track=tensorboard"
    with started(*arguments, BROWSER=browser) as process:
        assert process.stdout is not None
        url = next(match[0] for line in process.stdout if (match := re.search(r"http\S+", line)))
        with build_opener(ProxyHandler({})).open(url, timeout=PATIENCE_S) as page:
            assert b"<html" in page.read()
        wait_while_running(process, lambda: any(Path().glob("out/events.out.tfevents.*")))
        press_ctrl_c(process)
        output = output_of(process, status=130)

    assert "failed" not in output
    assert Path("out/dashboard.html").exists()


def test_the_python_api_and_the_reports_work() -> None:
    python("-c", "import comlad; comlad.run('run.toml', out='out')")

    assert_usual_model("out")
    python(*COMLAD, "report", "out", "--replay")
    python(*COMLAD, "keys", "keys", "--devices=2")
    python(*COMLAD, "track", "out")
    assert "trimmed-mean" in python(*COMLAD, "list")  # which prints Greek letters


def test_a_notebook_can_start_the_processes_of_a_run() -> None:
    # A cell runs inside an event loop, which on Windows is of a kind without subprocesses.
    code = """
import asyncio, comlad
asyncio.events.new_event_loop = asyncio.SelectorEventLoop
async def cell():
    comlad.run("run.toml", engine="processes", out="out")
asyncio.run(cell())
"""
    python("-c", code)

    assert_usual_model("out")


def test_a_study_runs_in_worker_processes() -> None:
    python(*COMLAD, "study", "demo.toml", "--engine=inprocess", "--set=rounds=3", "--jobs=2")

    (results,) = Path().glob("out/**/results.json")
    assert "failure" not in results.read_text("utf-8").replace('"failure": null', "")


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


def test_scripts_join_a_server_and_the_in_process_engine() -> None:
    comlad.save_initial(training_script.new_model(), "initial.safetensors")
    write("run.toml", SCRIPTS)

    over_grpc(*[(training_script.__file__,)] * 2)
    python(*COMLAD, "run", "run.toml", "--engine=inprocess", "--out=inprocess")

    assert_usual_model("grpc")
    assert_usual_model("inprocess")


def test_a_device_starts_its_script_in_the_active_environment() -> None:
    # In a venv on Windows, the system itself would choose the base interpreter.
    Path("train.py").write_text("import sys; open('prefix', 'w').write(sys.prefix)")
    device = "-m", "comlad_device", "--state=none", "--", "python", "train.py"

    with started(*device, PATH=program_search_path()) as process:
        process.communicate()

    assert Path(Path("prefix").read_text()).samefile(sys.prefix)


def test_a_device_waits_while_its_script_saves_after_ctrl_c() -> None:
    script = """
import pathlib, signal, time
signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    pathlib.Path("started").touch()
    while True:
        time.sleep(0.01)
except KeyboardInterrupt:
    pathlib.Path("saving").touch()
    while not pathlib.Path("continue").exists():
        time.sleep(0.01)
    pathlib.Path("saved").touch()
"""
    with started(
        "-m", "comlad_device", "--state=none", "--", sys.executable, "-c", script
    ) as device:
        wait_while_running(device, Path("started").exists)
        press_ctrl_c(device)
        assert device.stdout is not None
        assert "waiting for the script to exit" in device.stdout.readline()
        wait_while_running(device, Path("saving").exists)
        Path("continue").touch()
        output_of(device, status=130)

    assert Path("saved").exists()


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


@pytest.mark.skipif(sys.platform != "win32", reason="NOT APPLICABLE: only Windows lacks all three")
@pytest.mark.parametrize(
    ("words", "fix"),
    [
        ("run run.toml --hosts=a,b,c,d", "comlad keys --invite"),
        ("bandwidth run.toml --hosts=a,b,c,d", "comlad keys --invite"),
        ("run filter.toml", "a built-in attack or a Python plug-in"),
        ("run network.toml", "comlad run --engine inprocess"),
        ("bandwidth run.toml", "comlad bandwidth --loopback"),
    ],
)
def test_a_feature_that_windows_lacks_names_an_alternative(words: str, fix: str) -> None:
    write("filter.toml", EXPERIMENT | {"attack": {"kind": "filter", "command": ["flip"]}})
    write("network.toml", EXPERIMENT | {"network": {"profile": "dsl"}})

    message = python(*COMLAD, *words.split(), status=2).splitlines()[-1]

    assert "requires Linux" in message
    assert fix in message
    assert not any(Path().glob("out/**/*.*"))
