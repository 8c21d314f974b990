"""The operator learns what each device did, and each device learns the fate of its updates."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
import tomli_w
from support.cluster import PATIENCE_S, read_rounds, run_comlad, serving, summary_in, wait_until

import comlad
from comlad.rounds.stages.failure import Failure, FailureReason
from comlad.wire.control import encode_failure_report
from comlad_server.monitoring.advice.devices import with_device_advice
from comlad_server.records.reader import RunReader

pytestmark = [pytest.mark.integration, pytest.mark.long]

# Each argument is a fault, "KIND:DEVICE:ROUND", which leaves a file and happens only once.
# Device 0 has the most samples and the worst score.
SCRIPT = """
import os, sys, time
from pathlib import Path
import numpy as np
import comlad

def has_fault(kind, round):
    fault = Path(f"{kind}:{run.device}:{round}")
    if fault.name not in sys.argv or fault.exists():
        return False
    fault.touch()
    return True

model = {"w": np.zeros(2)}
with comlad.join(model) as run:
    score = {"accuracy": 0.9 if run.device else 0.5}
    for round in run:
        round.report(score)
        model["w"] += np.nan if has_fault("nan", round.number) else 1
        if has_fault("raise", round.number):
            raise OSError("patient 17\\x1b[2J\\u202e</script>")
        if has_fault("kill", round.number):
            os.kill(os.getpid(), 9)
        if has_fault("wait", round.number):
            while not Path(f"continue:{run.device}").exists():
                time.sleep(0.01)
        round.send(samples=100 if run.device else 700)
    if has_fault("raise", "final"):
        raise KeyError("patient 18")
    run.report(score)
"""
DEVICE = ("-m", "comlad_device")


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    comlad.save_initial({"w": np.zeros(2)}, "initial.safetensors")
    Path("train.py").write_text(SCRIPT)


def experiment(**devices: Any) -> dict[str, Any]:
    problem = {"kind": "script", "initial": os.path.abspath("initial.safetensors")}
    return {"name": "e", "rounds": 4, "preset": "fedavg", "devices": devices, "problem": problem}


def run(engine: str, *faults: str, count: int, options: tuple[str, ...] = (), **keys: Any) -> Any:
    tables = experiment(count=count, command=["python", "train.py", *faults], **keys)
    Path("e.toml").write_text(tomli_w.dumps(tables))
    for fault in faults:
        Path(fault).unlink(missing_ok=True)
    done = run_comlad("run", "e.toml", "--engine", engine, "--out", engine, *options)
    fails_at_the_end = any(fault.endswith("final") for fault in faults)
    assert done.returncode == int(fails_at_the_end), done.stderr
    return summary_in(Path(engine))


@contextmanager
def site(address: str, device: int, *command: str) -> Iterator[subprocess.Popen[str]]:
    variables = {**os.environ, "COMLAD_SERVER": address, "COMLAD_DEVICE": str(device)}
    arguments = [sys.executable, *command]
    with subprocess.Popen(arguments, env=variables, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def failures(summary: dict[str, Any]) -> list[Any]:
    return [row["failure"] and tuple(row["failure"].values()) for row in summary["site_table"]]


def test_both_engines_show_the_same_table_and_count_the_same_bytes() -> None:
    faults = ("kill:0:2", "nan:1:1", "raise:2:final")

    simulated, networked = (run(engine, *faults, count=4) for engine in ("inprocess", "processes"))

    assert simulated["site_table"] == networked["site_table"]
    assert failures(networked) == [
        ("signal", 2, ""),
        ("non-finite update", 1, ""),
        ("exception", None, ""),
        None,
    ]
    assert [row["counted"] for row in networked["site_table"]] == [2, 3, 4, 4]
    assert [row["weight"] for row in networked["site_table"]] == [0.7, 0.1, 0.1, 0.1]
    assert networked["sites"] == simulated["sites"]
    assert any("2 of 4 devices with 20% of the samples" in text for text in networked["warnings"])
    skipped_rounds = [read_rounds(Path(engine))[1] for engine in ("inprocess", "processes")]
    # The empty reply of a failed script may arrive after its failure report has closed the round.
    assert len({line["bytes"]["up"]["payload"] for line in skipped_rounds}) == 1
    assert len({line["bytes"]["down"]["message"] for line in skipped_rounds}) == 1


def test_a_resumed_run_counts_repeated_rounds_once_and_reports_a_new_script() -> None:
    run("inprocess", count=2, options=("--checkpoint-every=2",))
    Path("train.py").write_text(f"{SCRIPT}# changed\n")
    earlier = min(Path("inprocess/checkpoints").glob("*2*"))

    options = (f"--resume-from={earlier}", "--overwrite")
    summary = run("inprocess", count=2, options=options, names=["Lyon", "Oslo"])

    reader = RunReader(Path("inprocess"))
    list(reader.read())
    rows = summary["site_table"]
    assert [(row["name"], row["counted"]) for row in rows] == [("Lyon", 4), ("Oslo", 4)]
    status = with_device_advice(reader.status(), reader.review_devices())
    assert [device["site"] for device in status.to_json()["devices"]] == rows
    assert any(f"to {rows[0]['version']} in round 2" in text for text in summary["warnings"])


def forge_failure(address: str, device: int) -> grpc.StatusCode:
    request = encode_failure_report([device], bytes(16), Failure(FailureReason.SIGNAL))
    with grpc.insecure_channel(address) as channel:
        report: Any = channel.unary_unary("/comlad.v1.TrainingService/ReportFailure")
        with pytest.raises(grpc.RpcError) as refusal:
            report(request)
    return refusal.value.code()


def test_the_server_learns_of_failures_that_a_restart_repairs(tmp_path: Path) -> None:
    Path("old.py").write_text(f"{SCRIPT}# old\n")
    Path("broken.py").write_text("import patient_19")
    restarting = (*DEVICE, "--keep-running")
    commands = {
        0: (*restarting, "--share-errors", "--", sys.executable, "train.py", "raise:0:1"),
        1: (*restarting, "--", sys.executable, "old.py", "raise:1:1", "kill:1:2"),
        2: ("train.py", "wait:2:0"),
    }
    tables = experiment(count=4, retired=[3], quorum=3, too_few="wait")
    with serving(tables, tmp_path) as server, ExitStack() as stack:
        with site(server.address, 2, *DEVICE, "--", sys.executable, "broken.py") as broken:
            broken.communicate(timeout=PATIENCE_S)
        for device, command in commands.items():
            stack.enter_context(site(server.address, device, *command))
        wait_until(Path("wait:2:0").exists, "the first round")
        refusals = [forge_failure(server.address, device) for device in (2, 3)]
        Path("continue:2").touch()
        summary = server.finish()

    rows = summary["site_table"]
    assert refusals == [grpc.StatusCode.ALREADY_EXISTS, grpc.StatusCode.PERMISSION_DENIED]
    assert failures(summary) == [
        ("exception", 1, "OSError: patient 17\ufffd[2J\ufffd</script>"),
        ("signal", 2, ""),
        ("exception", 0, ""),
        None,
    ]
    assert [(row["counted"], row["has_left"]) for row in rows[:3]] == [(4, False)] * 3
    (warning,) = summary["warnings"]
    assert f"script: {rows[1]['version']} on device 1, " in warning
    assert server.log().count("patient") == 1  # only device 0 shares its errors
    assert server.log().replace("\n", "").isprintable()


def test_a_device_learns_that_its_update_was_late(tmp_path: Path) -> None:
    tables = experiment(count=2, quorum=1, deadline_s=0.1, too_few="wait")
    with (
        serving(tables, tmp_path) as server,
        site(server.address, 0, "train.py", "wait:0:0") as slow,
    ):
        wait_until(Path("wait:0:0").exists, "the first round")
        with site(server.address, 1, "train.py", "wait:1:1"):
            wait_until(lambda: server.rounds_closed() > 0, "the end of the first round")
            Path("continue:0").touch()
            assert slow.stderr is not None
            notice = next(line for line in slow.stderr if "did not use" in line)

    assert "round 0: the server did not use the update, because it is late" in notice
    assert read_rounds(server.out)[0]["missing"] == [0]
