"""Runs in which one device rounds differently."""

import json
import logging
import platform
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from support.cluster import PATIENCE_S, SMALL, devices, read_rounds, wait_until
from support.loopback import LoopbackServer, loopback_server
from support.notices import only_notice
from support.simulated_rounds import simulate
from support.tools.audit_trials import WITHOUT_AVX

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.arithmetic import Arithmetic
from comlad.wire.welcome import Welcome
from comlad_cli.main import main
from comlad_cli.output.text import describe_outcome
from comlad_server.monitoring.console.closing import closing_lines
from comlad_server.records.reader import RunReader
from comlad_server.records.summary import Summary
from comlad_server.setup.prepare import prepare

NINE: dict[str, Any] = {
    "name": "nine",
    "rounds": 60,
    "devices": {"count": 9, "byzantine": [0], "deadline_s": PATIENCE_S},
    "problem": {"kind": "softmax-regression"},
    "coding": {"kind": "cyclic", "load": 3},
    "aggregator": {"kind": "median"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 0.5},
}
REPETITION = {"coding": {"kind": "draco-repetition", "load": 3}}
CYCLIC = {"coding": {"kind": "draco-cyclic", "load": 3}}
NETWORK = {"problem": {"kind": "torch", "model": "mlp", "data": "digits", "device": "cpu"}}
NO_ATTACK = {"attack": {"kind": "sign-flip", "factor": 1.0}}
Run = Callable[[dict[str, Any]], tuple[LoopbackServer, float]]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run with AVX disabled on device 8; returns the server and the model's relative error."""
    # The numpy of macOS uses Accelerate, which cannot select the kernels of an older CPU.
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        pytest.skip("NOT APPLICABLE: a different CPU type is simulated on x86-64 Linux only")

    def run(changes: dict[str, Any]) -> tuple[LoopbackServer, float]:
        prepared = prepare(read_experiment(NINE | changes))
        *_, (usual, _) = simulate(prepared)  # libraries read the environment when first used
        for name, value in WITHOUT_AVX.items():
            monkeypatch.setenv(name, value)
        with loopback_server(prepared, tmp_path) as server:
            with server.devices([0], range(1, 8)), devices(server.address, 8):
                summary = server.finish()
        assert list(summary["mismatched_builds"]) == ["8"]
        assert f"({WITHOUT_AVX['OPENBLAS_CORETYPE']})" in summary["mismatched_builds"]["8"]
        difference = np.load(server.out / "model.npy") - usual.model
        return server, float(np.linalg.norm(difference) / np.linalg.norm(usual.model))

    return run


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {"aggregator": {"kind": "krum"}},
        {"compressor": {"kind": "qsgd", "levels": 8}},
        *(
            {"estimator": {"kind": kind}, "compressor": {"kind": compressor, "keep": 0.3}}
            for kind, compressor in {
                "ef21": "top-k",
                "byz-dm21": "top-k",
                "byz-vr-marina": "random-sparsification",
                "diana": "random-sparsification",
            }.items()
        ),
    ],
    ids=lambda changes: next(iter(changes.values()))["kind"],
)
def test_aggregators_and_states_are_not_disturbed(run: Run, changes: dict[str, Any]) -> None:
    server, distance = run(changes)

    assert distance < 1e-6
    assert server.count("lost_state") == server.count("recovered") == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("changes", "suspects", "most"),
    [
        (REPETITION | NO_ATTACK, (), 0),
        (REPETITION, (0,), 1e-14),
        (REPETITION | {"compressor": {"kind": "identity", "dtype": "float32"}}, (0,), 1e-7),
        (CYCLIC, (0,), 1e-14),
        pytest.param(CYCLIC | NETWORK, (0,), 1e-3, marks=pytest.mark.torch),
    ],
)
def test_codes_decode_every_round(
    run: Run, changes: dict[str, Any], suspects: tuple[int, ...], most: float
) -> None:
    server, distance = run(changes)

    assert server.summary()["decode_failed"] == 0
    assert {record.suspects for record in server.rounds()} == {suspects}
    assert distance <= most


def test_names_a_device_with_different_arithmetic_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    usual = Welcome.arithmetic
    other = Arithmetic(bytes(32), "MKL\n")
    monkeypatch.setattr(
        Welcome, "arithmetic", lambda self, of: other if self.devices == (3,) else usual(self, of)
    )
    caplog.set_level(logging.INFO)

    with loopback_server(SMALL | CYCLIC, tmp_path) as server:
        with server.devices([3]):
            wait_until(lambda: server.count("ready") == 1, "the device")
        wait_until(lambda: server.count("gone") == 1, "its end")
        with server.devices(range(3), [3]):
            summary = server.finish()
    reader = RunReader(server.out)
    list(reader.read())

    assert summary["mismatched_builds"] == {"3": "MKL�"}
    assert [device.mismatched_build for device in reader.status().devices] == ["", "", "", "MKL�"]
    assert "device 3: floating-point results differ from the server's (MKL" in describe_outcome(
        Summary.from_json(summary)
    )
    assert "floating-point" not in "".join(closing_lines(Summary.from_json(summary), server.out))
    assert only_notice(caplog, "arithmetic-mismatch").devices == (3,)
    assert "devices 0, 1, 2: floating-point results match" in caplog.text


def test_a_device_that_reconnects_keeps_its_fingerprint(tmp_path: Path) -> None:
    with (
        patch.object(Welcome, "arithmetic", return_value=Arithmetic()) as compute,
        loopback_server(SMALL, tmp_path) as first,
        first.devices([0]),
    ):
        wait_until(lambda: first.count("ready") == 1, "the device")
        first.stop()
        with loopback_server(SMALL, tmp_path, listen=first.address, resume=True) as second:
            wait_until(lambda: second.count("ready") == 1, "its return")
            second.stop()

    assert compute.call_count == 1


@pytest.mark.long
@pytest.mark.parametrize("sampling", [{}, {"batch_size": 4}])
def test_devices_with_a_part_of_the_data_match_the_server(tmp_path: Path, sampling: Any) -> None:
    fixed = {"rounds": 1, "coding": {"kind": "cyclic", "tasks": "fixed"}, "sampling": sampling}

    with loopback_server(NINE | fixed, tmp_path) as server, server.devices([0], range(8, 0, -1)):
        summary = server.finish()

    assert server.count("arithmetic_match") == 2
    assert "mismatched_builds" not in summary


@pytest.mark.long
def test_repetitions_name_the_rounds_that_only_they_decode(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    with loopback_server(SMALL | CYCLIC, tmp_path) as server, server.devices(range(4)):
        summary = server.finish()
        out = server.out
    lines = [line | {"decode_failed": line["round"] in (2, 3, 4, 7)} for line in read_rounds(out)]
    (out / "rounds.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    (out / "summary.json").write_text(json.dumps(summary | {"model_sha256": "other"}))
    options = ["--engine=inprocess", f"--replay={out}/rounds.jsonl", f"--out={tmp_path}/again"]
    text = "only the run or only its replay decoded: 2-4,7"

    main(["run", str(out / "experiment.toml"), *options])
    with pytest.raises(SystemExit):
        main(["report", str(out), "--replay"])

    assert text in caplog.text + capsys.readouterr().err
    assert text in (out / "report.txt").read_text()
