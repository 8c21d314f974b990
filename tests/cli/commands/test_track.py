import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.cluster import SMALL, summary_in, write_experiment_file
from support.notices import only_notice

from comlad_cli.commands.track import track_run
from comlad_cli.main import main as comlad

# A fake MLflow that records its calls in the file "calls" next to it.
MLFLOW = """
import json
import os
from pathlib import Path
from types import SimpleNamespace

def call(name, *arguments, **options):
    with Path(__file__).with_name("calls").open("a") as calls:
        print(json.dumps([name, *arguments, *options.values()]), file=calls)

def start_run(run_name):
    call("start", run_name)
    return SimpleNamespace(info=SimpleNamespace(run_id="1"))

def log_metrics(values, step, synchronous):
    def wait():
        if is_lost:
            raise RuntimeError("the batch is lost")

    # Like MLflow, drop the whole batch, and tell only a caller who waits for it.
    is_lost = os.environ.get("LOST_STEP") == str(step) or any("@" in name for name in values)
    if not is_lost:
        call("metrics", step, values)
    return SimpleNamespace(wait=wait)

def log_params(parameters, synchronous): call("parameters", parameters)
def get_tracking_uri(): return "here"
def flush_async_logging(): call("flush")
def end_run(status): call("end", status)
"""

Calls = Callable[[], list[list[Any]]]


@pytest.fixture
def mlflow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The source file of an MLflow that all processes import."""
    directory = tmp_path / "packages"
    directory.mkdir()
    monkeypatch.syspath_prepend(directory)
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=":")
    monkeypatch.delitem(sys.modules, "mlflow", raising=False)
    (directory / "mlflow.py").write_text(MLFLOW)
    return directory / "mlflow.py"


@pytest.fixture
def calls(mlflow: Path) -> Calls:
    """A function that returns the recorded MLflow calls."""
    return lambda: [json.loads(line) for line in mlflow.with_name("calls").read_text().splitlines()]


@pytest.fixture
def run(tmp_path: Path) -> Callable[..., Path]:
    """A function that runs ten rounds in this process and returns the output directory."""

    def call(*options: str) -> Path:
        file = write_experiment_file(tmp_path, SMALL)
        out = tmp_path / "run"
        comlad(["run", str(file), "--engine", "inprocess", "--out", str(out), *options])
        return out

    return call


def losses(run: Path) -> list[float]:
    return [json.loads(line)["loss"] for line in (run / "rounds.jsonl").read_text().splitlines()]


def test_writes_a_finished_run(run: Callable[..., Path], calls: Calls) -> None:
    directory = run()

    comlad(["track", str(directory), "--to", "mlflow"])

    start, parameters, *rounds, _traffic, flush, end = calls()
    assert start == ["start", "small"]
    assert parameters[1]["devices.count"] == 4
    assert parameters[1]["step.learning_rate"] == 1e-6
    assert [step for _, step, _ in rounds] == list(range(1, 11))
    assert [values["loss"] for _, _, values in rounds] == losses(directory)
    assert {name.partition("/")[0] for name in rounds[0][2]} == {
        *("loss", "update_norm", "seconds"),
        *("replies", "traffic"),
    }
    assert [flush, end] == [["flush"], ["end", "FINISHED"]]


def test_ends_with_the_median_device_and_the_purposes(
    run: Callable[..., Path], calls: Calls
) -> None:
    comlad(["track", str(run("--set", "downlink.delta=true")), "--to", "mlflow"])

    _, step, values = calls()[-3]
    # Four devices upload 20 values in float32. Their first download, in float64, is setup.
    assert step == 10
    assert "seconds" in values  # TensorBoard requires the time of every entry
    assert values["traffic/per_round/up_payload_bytes"] == 80
    assert values["traffic/rounds/up_payload_bytes"] == 10 * 4 * 80
    assert values["traffic/setup/down_payload_bytes"] == 4 * 160


def test_writes_site_metrics_of_any_name(
    run: Callable[..., Path], calls: Calls, capsys: pytest.CaptureFixture[str]
) -> None:
    file = run() / "rounds.jsonl"
    sites = {"acc@5": 1.0, "acc_at_5": 2.0, "model_bytes": 3.0}
    added = {"sites": sites, "metrics": {"rounds": 4.0, "seconds": 5.0}}
    lines = [json.dumps(json.loads(line) | added) for line in file.read_text().splitlines()]
    file.write_text("\n".join(lines) + "\n")

    comlad(["track", str(file.parent), "--to", "mlflow"])

    of_server, of_devices = (values for _, step, values in calls()[2:-2] if step == 1)
    expected = {"site_acc_at_5_2": 1.0, "site_acc_at_5": 2.0, "site_model_bytes": 3.0}
    assert expected.items() <= of_devices.items()
    assert (of_server["metric_rounds"], of_server["metric_seconds"]) == (4.0, 5.0)
    assert capsys.readouterr().out.count("'site_acc@5' as 'site_acc_at_5_2'") == 1


def test_fails_if_mlflow_loses_a_batch(
    run: Callable[..., Path],
    calls: Calls,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("LOST_STEP", "4")

    with pytest.raises(SystemExit) as exit:
        comlad(["track", str(run()), "--to", "mlflow"])

    assert exit.value.code == 1
    assert "MLflow has not stored all metrics (the batch is lost)" in capsys.readouterr().err
    assert calls()[-1] == ["end", "FAILED"]


def test_fails_if_tensorboard_cannot_write_an_event(
    run: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("tensorboardX", reason="NOT TESTED: TensorBoard, no tensorboardX")

    def write(_: object, data: bytes) -> None:
        if b"update_norm" in data:
            raise OSError("No space left on device")

    monkeypatch.setattr("tensorboardX.record_writer.RecordWriter.write", write)

    with pytest.raises(SystemExit) as exit:
        comlad(["track", str(run())])

    assert exit.value.code == 1


@pytest.mark.parametrize("engine", ["inprocess", "processes"])
@pytest.mark.long
def test_writes_every_round_of_a_run_in_progress(
    run: Callable[..., Path], calls: Calls, engine: str, capsys: pytest.CaptureFixture[str]
) -> None:
    earlier = run("--set", "seed=1", "--set", "rounds=20")

    directory = run("--track", "mlflow", "--engine", engine, "--overwrite")

    *rounds, _traffic = [call for call in calls() if call[0] == "metrics"]
    assert directory == earlier
    assert [values["loss"] for _, _, values in rounds] == losses(directory)
    assert "run 1 at here" in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize(
    ("failure", "reason"),
    [
        ("raise OSError('no server')", "no server"),
        ("import os; os._exit(3)", "no reason given"),
    ],
)
def test_a_run_goes_on_when_its_tracker_fails(
    run: Callable[..., Path],
    mlflow: Path,
    caplog: pytest.LogCaptureFixture,
    failure: str,
    reason: str,
) -> None:
    mlflow.write_text(failure)

    directory = run("--track", "mlflow")

    (message,) = caplog.messages
    assert summary_in(directory)["rounds"] == 10
    assert reason in message
    assert "log the run later with comlad track" in message


@pytest.mark.long
def test_does_not_wait_long_for_a_tracker(
    run: Callable[..., Path],
    mlflow: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    mlflow.write_text("import time; time.sleep(100)")
    monkeypatch.setattr("comlad_cli.commands.track._FLUSH_TIMEOUT_S", 0.5)

    run("--track", "mlflow")

    assert "0.5 s" in only_notice(caplog, "tracker-failed").text


def test_writes_each_round_once_if_a_resumed_run_repeats_some(
    run: Callable[..., Path], calls: Calls
) -> None:
    directory = run()
    file = directory / "rounds.jsonl"
    final = file.read_text().splitlines(keepends=True)
    killed = [json.dumps(json.loads(line) | {"seconds": 1000.0}) + "\n" for line in final]
    (directory / "summary.json").unlink()
    states = [final[:3] + killed[3:8], final]

    def show_next_state(seconds: float) -> bool:
        if states:
            file.write_text("".join(states.pop(0)))
        return not states

    track_run(directory, "mlflow", show_next_state)

    *logged, _traffic = calls()[2:-2]
    rounds = {step: values for name, step, values in logged}
    sent = [json.loads(line)["bytes"]["up"]["message"] for line in final]
    assert [call[1] for call in logged] == list(range(1, 11))
    assert rounds[10]["traffic/up_message_bytes"] == sum(sent)
    assert rounds[10]["seconds"] < 1000


@pytest.mark.parametrize("is_resumable", [True, False])
def test_follows_a_stopped_run_if_it_can_be_resumed(
    run: Callable[..., Path],
    mlflow: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    is_resumable: bool,
) -> None:
    directory = run()
    summary = directory / "summary.json"
    finished = summary.read_text()
    summary.write_text(json.dumps(json.loads(finished) | {"stopped": "by SIGTERM"}))
    if not is_resumable:  # like a run that diverged
        shutil.rmtree(directory / "checkpoints")
    waits: list[float] = []

    def resume(seconds: float) -> None:
        waits.append(seconds)
        summary.write_text(finished)

    monkeypatch.setattr("time.sleep", resume)
    comlad(["track", str(directory), "--to", "mlflow", "--follow"])

    said = "by SIGTERM, after 10 rounds; waiting until it is resumed" in capsys.readouterr().out
    assert said is bool(waits) is is_resumable


def test_writes_the_runs_of_a_study_with_their_labels(
    tmp_path: Path, calls: Calls, capsys: pytest.CaptureFixture[str]
) -> None:
    run = {
        "labels": {"rule": "mean", "load": "d = 2"},
        "seed": 4,
        "rounds": [0, 5],
        "metrics": {"loss": [2.0, None]},
        "uplink": [0, 100],
        "seconds": [0.0, 0.5],
    }
    (tmp_path / "results.json").write_text(json.dumps({"name": "rules", "runs": [run, run]}))

    comlad(["track", str(tmp_path), "--to", "mlflow"])

    start, parameters, first, second, *_ = calls()
    assert start == ["start", "mean, d = 2, seed 4"]
    assert parameters[1] == {"study": "rules", "rule": "mean", "load": "d = 2", "seed": 4}
    assert first == ["metrics", 0, {"loss": 2.0, "traffic/up_message_bytes": 0, "seconds": 0.0}]
    assert second[1] == 5
    assert second[2]["loss"] != second[2]["loss"]  # NaN
    assert len(calls()) == 12  # per run: start, parameters, two rounds, flush and end


@pytest.mark.long
def test_writes_a_file_for_tensorboard_and_replaces_it(run: Callable[..., Path]) -> None:
    pytest.importorskip("tensorboardX", reason="NOT TESTED: TensorBoard, no tensorboardX")
    from tensorboardX.proto.event_pb2 import Event

    directory = run("--track", "tensorboard")
    (of_others := directory / "events.out.tfevents.1.host").touch()
    comlad(["track", str(directory)])

    (file,) = set(directory.glob("events*")) - {of_others}
    data = file.read_bytes()
    found: dict[tuple[str, int], float] = {}
    while data:  # length, checksum, event, checksum
        end = 12 + int.from_bytes(data[:8], "little")
        event = Event.FromString(data[12:end])
        data = data[end + 4 :]
        found |= {(each.tag, event.step): each.simple_value for each in event.summary.value}
    assert [found["loss", step] for step in range(1, 11)] == pytest.approx(losses(directory))
    assert ("_hparams_/session_start_info", 0) in found


@pytest.mark.parametrize(
    ("command", "option"), [(["run", "none.toml", "--track"], "--track"), (["track", "."], "--to")]
)
def test_says_which_package_is_missing(
    command: list[str],
    option: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)

    with pytest.raises(SystemExit) as exit:
        comlad([*command, "wandb"] if option == "--track" else [*command, "--to", "wandb"])

    assert exit.value.code == 2
    assert "pip install wandb" in capsys.readouterr().err


def test_refuses_a_directory_without_results(
    tmp_path: Path, mlflow: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as exit:
        comlad(["track", str(tmp_path), "--to", "mlflow"])

    assert exit.value.code == 2
    assert str(tmp_path) in capsys.readouterr().err
