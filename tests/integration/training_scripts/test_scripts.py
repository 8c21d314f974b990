"""Training scripts as devices: [problem] kind = "script" and comlad.join."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import psutil
import pytest
import tomli_w
from safetensors.numpy import load_file
from support.breaking_link import breaking_link
from support.cluster import (
    PATIENCE_S,
    Process,
    free_address,
    read_rounds,
    run_comlad,
    running,
    serving,
    summary_in,
    wait_until,
)
from support.expected_errors import raises
from support.loopback import loopback_server
from support.scripts import training_script
from support.scripts.training_script import data_of, evaluate, new_model, train

import comlad
from comlad.errors import ComladError, MessageError
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device_settings import Devices, draw_participants
from comlad.wire.control import ReadyClaims, encode_join, encode_ready
from comlad_cli.commands.track import track_run
from comlad_cli.main import main
from comlad_device.launcher.process import ScriptError, ScriptProcess
from comlad_server.setup.prepare import prepare
from comlad_server.training.replies import Replies

pytestmark = pytest.mark.integration

SCRIPT = training_script.__file__
ENGINES = ["inprocess", pytest.param("processes", marks=pytest.mark.long)]
ROBUST = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    comlad.save_initial(new_model(), "initial.safetensors")


def experiment(*faults: str, count: int = 3, **tables: Any) -> dict[str, Any]:
    devices = {"count": count, "command": ["python", SCRIPT, *faults], **tables.pop("devices", {})}
    problem = {"kind": "script", "initial": os.path.abspath("initial.safetensors")}
    problem |= tables.pop("problem", {})
    own: dict[str, Any] = {"name": "scripts", "rounds": 4, "preset": "fedavg"}
    if "preset" not in tables:
        own["aggregator"] = {"kind": "mean"}
        own["compressor"] = {"dtype": "float64"}  # the tests compare with exact values
    return {**own, "devices": devices, "problem": problem, **tables}


def run(tables: dict[str, Any], engine: str, *options: str) -> subprocess.CompletedProcess[str]:
    Path("scripts.toml").write_text(tomli_w.dumps(tables))
    return run_comlad("run", "scripts.toml", "--engine", engine, "--out", engine, *options)


def fedavg_by_hand(count: int, rounds: int) -> Any:
    return fedavg_among([range(count)] * rounds)


def fedavg_among(participants: Sequence[Sequence[int]]) -> Any:
    """The model after one round for each group of devices."""
    model = new_model()
    for devices in participants:
        trained = [{name: np.array(value) for name, value in model.items()} for _ in devices]
        for device, own in zip(devices, trained, strict=True):
            train(own, *data_of(device))
        sizes = [len(data_of(device)[1]) for device in devices]
        model = {x: np.average([own[x] for own in trained], axis=0, weights=sizes) for x in model}
    return model


def assert_close(model: Any, expected: Any) -> None:
    assert model.keys() == expected.keys()
    for name in expected:
        np.testing.assert_allclose(model[name], expected[name], rtol=1e-12, err_msg=name)


@contextmanager
def site(address: str, device: int, *faults: str) -> Iterator[subprocess.Popen[str]]:
    """A script that its user starts with `python train.py`."""
    variables = {**os.environ, "COMLAD_SERVER": address, "COMLAD_DEVICE": str(device)}
    command = [sys.executable, SCRIPT, *faults]
    with subprocess.Popen(command, env=variables, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def assert_succeed(*processes: Process) -> None:
    for process in processes:
        errors = process.communicate(timeout=PATIENCE_S)[1]
        assert process.returncode == 0, errors


def wait_for_script(device: int) -> int:
    """Wait until a script blocks at its fault "wait", and return its process id."""
    path = Path(f"waiting-{device}")
    wait_until(lambda: path.exists() and bool(path.read_text()), "the script's round")
    return int(path.read_text())


def wait_for_exit(pid: int) -> None:
    def has_exited() -> bool:  # an orphan may remain as a zombie
        state = subprocess.run(["ps", "-ostat=", str(pid)], capture_output=True, check=False)
        return state.stdout.strip()[:1] in (b"", b"Z")

    wait_until(has_exited, f"the exit of process {pid}")


@pytest.mark.parametrize("engine", ENGINES)
def test_matches_fedavg_by_hand_and_gives_every_device_the_final_model(engine: str) -> None:
    done = run(experiment(), engine)

    assert done.returncode == 0, done.stderr
    # On a loaded machine, a slow start is reported.
    slow_start = "comlad: still waiting for"
    assert [line for line in done.stderr.splitlines() if not line.startswith(slow_start)] == []
    saved = load_file(f"{engine}/model.safetensors")
    assert_close(saved, fedavg_by_hand(3, 4))
    assert saved["steps"].dtype == np.int64
    assert [each["samples"] for each in summary_in(Path(engine))["claimed"].values()] == [
        40,
        45,
        50,
    ]
    for device in range(3):
        with np.load(f"final-{device}.npz") as final:
            np.testing.assert_equal(dict(final), saved)


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_a_device_keeps_its_own_weights_without_the_final_model(engine: str) -> None:
    done = run(experiment(count=2, rounds=1, devices={"final_model": False}), engine)

    assert done.returncode == 0, done.stderr
    assert "the server sends no final model" in done.stderr
    assert_close(load_file(f"{engine}/model.safetensors"), fedavg_by_hand(2, 1))
    with np.load("final-1.npz") as final:
        assert_close(dict(final), fedavg_among([[1]]))


@pytest.mark.long
@pytest.mark.parametrize(
    "tables",
    [
        {"preset": {"kind": "robust-fine-tuning", "bits_per_parameter": 4, "bits": 4}},
        {"preset": "diloco"},
        {"compressor": {"kind": "top-k", "keep": 0.5}, "estimator": {"kind": "ef21"}},
    ],
    ids=["robust-fine-tuning", "diloco", "ef21"],
)
def test_both_engines_agree_under_attack(tables: dict[str, Any]) -> None:
    attacked = experiment(devices={"byzantine": 1}, attack={"kind": "sign-flip"}, **tables)

    statuses = [run(attacked, engine).returncode for engine in ("inprocess", "processes")]

    local = summary_in(Path("inprocess"))
    networked = summary_in(Path("processes"))
    assert statuses == [0, 0]
    assert local["model_sha256"] == networked["model_sha256"]
    for way in ("up", "down"):
        assert local["bytes"][way]["message"] == networked["bytes"][way]["message"]


@pytest.mark.long
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_downloads_the_initial_model_only_if_the_script_lacks_it(engine: str) -> None:
    preset = {"kind": "robust-fine-tuning", "bits_per_parameter": 4, "bits": 4}
    tables = experiment(count=1, preset=preset, rounds=1)
    sizes = []
    errors = []

    for weights in (np.zeros(8), np.arange(8.0)):  # the script's own, and the solution
        comlad.save_initial(new_model() | {"w": weights}, "initial.safetensors")
        assert run(tables, engine, "--overwrite").returncode == 0
        sizes.append(summary_in(Path(engine))["bytes"]["down"]["payload"])
        errors.append(read_rounds(Path(engine))[0]["sites"]["local/mse"])

    assert sizes[1] - sizes[0] == 9 * 8  # parameters, bytes
    assert errors[1] == pytest.approx(1)  # only the bias is wrong


@pytest.mark.long
@pytest.mark.parametrize("attack", [{"kind": "sign-flip", "factor": -10.0}, {"kind": "ipm"}])
def test_withstands_an_attacker_with_a_robust_aggregator(attack: dict[str, Any]) -> None:
    problem = {"evaluate": f"{SCRIPT}:evaluate"}
    tables = experiment(count=5, devices={"byzantine": 1}, attack=attack, problem=problem)

    done = run(tables | {"rounds": 15, "aggregator": ROBUST}, "inprocess")

    assert done.returncode == 0, done.stderr
    error = evaluate(load_file("inprocess/model.safetensors"))["mse"]
    assert error < 0.01
    assert summary_in(Path("inprocess"))["metrics"]["mse"] == error


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_continues_without_faulty_updates_and_skips_a_round_that_has_none(engine: str) -> None:
    faults = "forget:1:0", "nan:1:1", "forget:*:2", "raise:1:4"

    done = run(experiment(*faults, rounds=5, devices={"deadline_s": 1000.0}), engine)

    assert done.returncode == 0, done.stderr
    assert "round 0: round.send() was not called" in done.stderr
    assert "device 1, round 1: tensor 'w' contains NaN" in done.stderr
    assert "round 4 raised ValueError: the disk is" in done.stderr
    expected = fedavg_among([(0, 2), (0, 2), (0, 1, 2), (0, 2)])  # without round 2
    assert_close(load_file(f"{engine}/model.safetensors"), expected)


@pytest.mark.long
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_ends_the_run_if_all_scripts_fail(engine: str) -> None:
    done = run(experiment("raise:*:1", count=2), engine)

    assert done.returncode == 1
    assert "raised ValueError: the disk is full" in done.stderr.splitlines()[-1]


@pytest.mark.long
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_names_a_mismatched_tensor_before_training(engine: str) -> None:
    comlad.save_initial(new_model() | {"w": np.zeros(7)}, "initial.safetensors")

    done = run(experiment(count=1), engine)

    assert done.returncode == 1
    assert (
        "'w' has shape (8,) in this model, but (7,) on the server" in done.stderr.splitlines()[-1]
    )


@pytest.mark.long
@pytest.mark.parametrize("command", ["run", "study"])
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_one_signal_ends_a_blocked_script_and_its_children(command: str, engine: str) -> None:
    Path("run.toml").write_text(tomli_w.dumps(experiment("fork:0:2", "wait:0:2", count=1)))
    Path("study.toml").write_text('experiment.from = "run.toml"\nseeds = 1\n')
    options = command, f"{command}.toml", "--engine", engine, "--out", "out"
    with running([str(Path(sys.executable).with_name("comlad")), *options]) as process:
        script = wait_for_script(0)

        process.terminate()

        assert process.wait(PATIENCE_S) == 130
    assert command == "study" or summary_in(Path("out"))["rounds"] == 2
    wait_for_exit(script)
    wait_for_exit(int(Path("child").read_text()))


@pytest.mark.long
@pytest.mark.parametrize("command", ["run", "study"])
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_sigkill_of_a_command_ends_all_of_its_descendants(command: str, engine: str) -> None:
    Path("run.toml").write_text(tomli_w.dumps(experiment("fork:0:2", "wait:0:2", count=1)))
    Path("study.toml").write_text('experiment.from = "run.toml"\nseeds = 1\n')
    options = command, f"{command}.toml", "--engine", engine, "--out", "out"

    kill_with_blocked_script([sys.executable, "-m", "comlad_cli.main", *options])

    if (command, engine) == ("run", "processes"):
        assert summary_in(Path("out"))["rounds"] == 2
        assert Path("out/checkpoints/round-0000000002.npz").exists()


@pytest.mark.long
def test_sigkill_of_a_device_ends_its_script_and_its_children(tmp_path: Path) -> None:
    with serving(experiment(count=1), tmp_path) as server:
        device = [sys.executable, "-m", "comlad_device", "--server", server.address, "--device=0"]

        kill_with_blocked_script([*device, "--", sys.executable, SCRIPT, "fork:0:2", "wait:0:2"])


def kill_with_blocked_script(command: list[str]) -> None:
    """Kill a command once its script blocks, and wait until all of its descendants have exited."""
    with psutil.Popen(command) as process:
        try:
            script = wait_for_script(0)
            descendants = [child.pid for child in process.children(recursive=True)]
        finally:
            process.kill()

    assert script in descendants
    for pid in descendants:
        wait_for_exit(pid)


@pytest.mark.long
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
@pytest.mark.parametrize(("device", "status"), [(2, 0), (0, 1)])
def test_only_the_script_of_an_attacker_may_fail_after_the_run(
    engine: str, device: int, status: int
) -> None:
    done = run(with_attacker(ending=f"test $COMLAD_DEVICE != {device}"), engine)

    assert done.returncode == status, done.stderr


@pytest.mark.long
def test_stops_the_script_of_an_attacker_that_hangs_after_the_run(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("comlad_device.launcher.process._ATTACKER_EXIT_S", 0)
    caplog.set_level("INFO", logger="comlad_device")
    tables = with_attacker(ending="test $COMLAD_DEVICE != 2 || sleep 1000")

    comlad.run(tables, engine="inprocess")

    assert "still running 0 s after the run" in caplog.text


def with_attacker(ending: str) -> dict[str, Any]:
    """An experiment in which device 2 attacks, and each script ends with a shell command."""
    command = ["sh", "-c", f'python "$0"; {ending}', SCRIPT]
    return experiment(
        devices={"byzantine": [2], "command": command},
        attack={"kind": "sign-flip"},
        aggregator={"kind": "median"},
    )


@pytest.mark.long
def test_does_not_wait_for_a_child_that_outlives_its_script() -> None:
    done = run(experiment("fork:0:2", count=1), "processes")

    assert done.returncode == 0, done.stderr
    wait_for_exit(int(Path("child").read_text()))


@pytest.mark.long
def test_ends_a_run_that_has_continued_without_a_blocked_script() -> None:
    devices = {"grace": 1.5, "wait_budget": 0}  # the final model then waits at most a minute

    # The grace period begins only once a majority has replied, which takes three devices.
    done = run(experiment("wait:1:0", count=3, devices=devices), "processes")

    assert done.returncode == 0, done.stderr
    assert "stopping the unfinished script of device 1" in done.stderr
    wait_for_exit(wait_for_script(1))


@pytest.mark.long
def test_a_study_counts_the_bytes_per_round_without_a_final_report() -> None:
    Path("scripts.toml").write_text(tomli_w.dumps(experiment("no-final-report", count=1)))
    Path("study.toml").write_text('experiment.from = "scripts.toml"\nseeds = 1\n')

    done = run_comlad("study", "study.toml", "--out", "study")

    assert done.returncode == 0, done.stderr
    (result,) = json.loads(Path("study/results.json").read_text())["runs"]
    assert result["bits"][0] == 64 * (9 + 9 + 1) / 9  # parameters, buffers and the sample count


@pytest.mark.long
def test_a_killed_device_and_a_killed_server_continue_the_run(tmp_path: Path) -> None:
    tables = experiment(count=2, rounds=6, devices={"quorum": 2})
    address = free_address()
    with ExitStack() as stack:
        with serving(tables, tmp_path, "--checkpoint-every=1", listen=address) as server:
            other = stack.enter_context(site(address, 0))
            with site(address, 1, "wait:1:1"):
                wait_for_script(1)
            Path("waiting-1").unlink()
            restarted = stack.enter_context(site(address, 1, "wait:1:4"))
            wait_for_script(1)
            server.process.send_signal(signal.SIGKILL)
        with serving(tables, tmp_path, "--resume", listen=address) as server:
            Path("continue").touch()
            server.finish()
        assert_succeed(restarted, other)

    assert_close(load_file(tmp_path / "out/model.safetensors"), fedavg_by_hand(2, 6))


@pytest.mark.long
def test_a_round_that_a_resumed_server_repeats_starts_from_its_new_model(tmp_path: Path) -> None:
    """The first attempt at round 0 lacks device 0. Device 2 takes part only in round 1."""
    devices: dict[str, Any] = {"count": 3, "per_round": 2}
    seed = next(
        seed
        for seed in range(100)
        if [draw_participants(Devices(**devices), seed, t, None) for t in (0, 1)]
        == [(0, 1), (1, 2)]
    )
    tables = experiment(rounds=2, seed=seed, devices=devices)
    address = free_address()
    with ExitStack() as stack:
        with serving(tables, tmp_path, listen=address) as server:
            sites = [stack.enter_context(site(address, i, "wait:*:1")) for i in (1, 2)]
            with site(address, 0, "forget:0:0"):
                wait_for_script(1)
                wait_for_script(2)
                server.process.send_signal(signal.SIGKILL)
        sites.append(stack.enter_context(site(address, 0)))
        with serving(tables, tmp_path, "--resume", listen=address) as server:
            Path("continue").touch()
            server.finish()
        assert_succeed(*sites)

    expected = fedavg_among([(0, 1), (1, 2)])
    assert_close(load_file(tmp_path / "out/model.safetensors"), expected)


@pytest.mark.long
def test_a_script_that_blocks_after_quick_rounds_keeps_reconnecting(tmp_path: Path) -> None:
    with (
        serving(experiment(count=1), tmp_path) as server,
        breaking_link(server.address, {}) as link,
    ):
        with site(link.address, 0, "wait:0:2") as script:
            wait_for_script(0)
            link.break_now()
            assert script.stderr is not None
            assert any("reconnected; continuing" in line for line in script.stderr)
            Path("continue").touch()
            assert_succeed(script)
        server.finish()

    assert_close(load_file(server.out / "model.safetensors"), fedavg_by_hand(1, 4))


@pytest.mark.long
def test_any_script_becomes_an_attacker_with_mutual_tls(tmp_path: Path, keys: Path) -> None:
    tables = experiment(count=2, rounds=1, problem={"weights": "equal"})
    with serving(tables, tmp_path, keys=keys) as server, ExitStack() as stack:
        variables = {**os.environ, "COMLAD_SERVER": server.address, "COMLAD_KEYS": str(keys)}
        attack = [sys.executable, "-m", "comlad_device.byzantine", "--attack", "sign-flip"]
        commands = [[], [*attack, "--set", "factor=-1", "--"]]
        sites = []
        for device, command in enumerate(commands):
            script = running(
                [*command, sys.executable, SCRIPT],
                env={**variables, "COMLAD_DEVICE": str(device)},
                stderr=subprocess.PIPE,
            )
            sites.append(stack.enter_context(script))
        assert_succeed(*sites)
        server.finish()

    trained = [new_model() for _ in range(2)]
    for device, model in enumerate(trained):
        train(model, *data_of(device))
    expected = (trained[0]["w"] - trained[1]["w"]) / 2
    np.testing.assert_allclose(load_file(tmp_path / "out/model.safetensors")["w"], expected)


@pytest.mark.long
def test_a_grace_period_does_not_wait_for_a_blocked_script(tmp_path: Path) -> None:
    tables = experiment(rounds=6, devices={"grace": 1.5})
    with serving(tables, tmp_path) as server, ExitStack() as stack:
        sites = [stack.enter_context(site(server.address, i, "wait:2:0")) for i in range(3)]
        wait_until(lambda: server.rounds_closed() >= 5, "rounds without device 2")
        Path("continue").touch()
        assert_succeed(*sites)
        server.finish()

    assert len(read_rounds(server.out)) == 6
    assert Path("final-2.npz").exists()


@pytest.mark.long
@pytest.mark.usefixtures("no_figures")
def test_a_study_repeats_its_runs_if_the_script_changes() -> None:
    script = Path("train.py")
    script.write_text(Path(SCRIPT).read_text())
    tables = experiment(count=1, problem={"evaluate": f"{SCRIPT}:evaluate"})
    tables["devices"]["command"] = ["python", "train.py"]
    Path("scripts.toml").write_text(tomli_w.dumps(tables))
    Path("study.toml").write_text('experiment.from = "scripts.toml"\nseeds = 1\n')
    main(["study", "study.toml", "--out", "study"])
    script.write_text(script.read_text().replace("range(5)", "range(1)"))

    main(["study", "study.toml", "--out", "study"])

    assert len([*Path("study").rglob("runs/*.json")]) == 2


@pytest.mark.long
def test_tracks_site_metrics_at_the_round_of_their_model(monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[tuple[int, dict[str, float]]] = []
    tracker = nullcontext(("here", lambda *call: logged.append(call)))
    monkeypatch.setattr("comlad_cli.commands.track.open_tracker", lambda *_: tracker)
    comlad.run(experiment(count=1), out="out", engine="inprocess", progress=False)

    track_run(Path("out"), "mlflow", lambda _: True)

    errors = {step: values["site_mse"] for step, values in logged if "site_mse" in values}
    expected = {t: evaluate(fedavg_by_hand(1, t), 0)["mse"] for t in range(5)}
    assert errors == pytest.approx(expected)


@pytest.mark.long
def test_a_device_that_inflates_its_count_and_then_skips_cannot_block_rounds() -> None:
    faults = ["inflate:4:0", "forget:4:1", "forget:4:2", "forget:4:3"]
    tables = experiment(*faults, count=5, devices={"tolerate": 1}, aggregator=ROBUST)
    warning = "device 4 reports 1,000,000 samples, but each weight is capped"

    for engine in ("inprocess", "processes"):
        done = run(tables, engine)

        assert done.returncode == 0, done.stderr
        assert warning in done.stdout  # the summary
    simulated = summary_in(Path("inprocess"))
    networked = summary_in(Path("processes"))
    assert "skipped" not in networked
    assert networked["weights"]["capped"] == [4]
    assert networked["model_sha256"] == simulated["model_sha256"]


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_a_weight_follows_the_current_count_of_its_script(engine: str) -> None:
    tables = experiment("claim:1:1", count=2, rounds=2)

    done = run(tables, engine)

    first = fedavg_by_hand(count=2, rounds=1)
    trained = [{name: np.array(value) for name, value in first.items()} for _ in range(2)]
    for device, own in enumerate(trained):
        train(own, *data_of(device))
    expected = np.average([own["w"] for own in trained], axis=0, weights=[40, 130])
    counts = [line["claimed"]["samples"] for line in read_rounds(Path(engine))]
    assert done.returncode == 0, done.stderr
    assert counts == [{"0": 40, "1": 45}, {"0": 40, "1": 130}]
    np.testing.assert_allclose(np.load("final-0.npz")["w"], expected, rtol=1e-12)


@pytest.mark.long
def test_a_replay_keeps_the_count_of_a_rejected_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    decode = Replies._decode

    def reject_device_4(self: Replies, replies: dict[int, Any]) -> dict[int, Exception]:
        valid = {position: reply for position, reply in replies.items() if reply[0] != 4}
        errors = dict.fromkeys(replies.keys() - valid.keys(), MessageError("invalid values"))
        return {**errors, **decode(self, valid)}

    monkeypatch.setattr(Replies, "_decode", reject_device_4)
    tables = experiment(count=5, rounds=1, devices={"tolerate": 1})
    comlad.run(tables, out="out", progress=False)

    replayed = run_comlad("report", "out", "--replay")

    assert replayed.returncode == 0, replayed.stdout + replayed.stderr


@pytest.mark.long
def test_a_script_does_not_continue_in_a_different_run(tmp_path: Path) -> None:
    address = free_address()
    (other := tmp_path / "other").mkdir()
    with site(address, 0, "wait:0:1") as script:
        with serving(experiment(count=1), tmp_path, listen=address) as server:
            wait_for_script(0)
            server.process.send_signal(signal.SIGKILL)
        with serving(experiment(count=1), other, listen=address):
            Path("continue").touch()
            _, errors = script.communicate(timeout=PATIENCE_S)

    assert "the server has started a different run" in errors
    assert script.returncode == 1


def test_a_script_does_not_confirm_a_final_model_that_it_never_received() -> None:
    script = ScriptProcess([sys.executable, "-c", ""])
    script.has_final_model = True

    with pytest.raises(ScriptError, match="replaced the final model"):
        script.finish(np.zeros(9), np.zeros(9))
    script.stop("the test is over")


def test_refuses_a_sample_count_in_ready(tmp_path: Path) -> None:
    prepared = prepare(read_experiment(experiment(count=1)))
    requests = [encode_join([0]), encode_ready(ReadyClaims(samples=(10**6,)))]

    with loopback_server(prepared, tmp_path) as server:
        with grpc.insecure_channel(server.address) as channel:
            train_call: Any = channel.stream_stream("/comlad.v1.TrainingService/Train")
            with pytest.raises(grpc.RpcError, match=r"Ready\.samples must be empty"):
                list(train_call(iter(requests), timeout=PATIENCE_S))
        server.stop()


@pytest.mark.long
def test_a_stream_that_is_cut_off_during_its_welcome_gets_the_reason(tmp_path: Path) -> None:
    # About 3% of these streams are cut off before the write of the Welcome has ended.
    for attempt in range(200):
        test_refuses_a_sample_count_in_ready(tmp_path / str(attempt))


@pytest.mark.long
def test_join_raises_the_reason_why_it_cannot_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COMLAD_SERVER", raising=False)

    with raises("failed", error=ComladError) as caught:
        comlad.join(new_model(), device=0)

    assert "the server's address is missing" in str(caught.value)


@pytest.mark.parametrize(
    ("tables", "key"),
    [
        ({"coding": {"kind": "draco-repetition", "load": 3}}, "coding"),
        ({"audit": {}}, "audit"),
        ({"local": {"steps": 2}}, "local"),
        ({"attack": {"kind": "label-flip"}}, "attack.kind"),
        ({"attack": {"kind": "straggler"}}, "attack.kind"),
        ({"attack": {"kind": "alie"}}, "attack.kind"),
        ({"attack": {"kind": "model-negation"}}, "attack.kind"),
        ({"attack": {"kind": "class-swap"}}, "attack.kind"),
        ({"attack": {"kind": "selective-omission"}}, "attack.kind"),
    ],
)
def test_refuses_features_that_need_the_data(tables: dict[str, Any], key: str) -> None:
    with raises("conflict", key):
        comlad.run(
            experiment(devices={"byzantine": 1}, attack={"kind": "sign-flip"}) | tables,
            engine="processes",
            progress=False,
        )
