"""The JSON log, --json and stdout are interfaces: operators' tools match their names and fields.

json_form.jsonl has the expected output for each entry of `EVENTS`. Its names and fields have been
stable since comlad 0.4.0.
"""

import json
import logging
from pathlib import Path
from typing import Any

import pytest
from support.run_events import round_event

from comlad.errors import Notice
from comlad.rounds.stages.failure import FailureReason
from comlad_server.monitoring.console.log import EventLog
from comlad_server.monitoring.console.printers import event_printer
from comlad_server.records.events import defense, devices, shutdown, startup, training
from comlad_server.records.events.base import Event, parse_event
from comlad_server.records.findings import RollbackRecord
from comlad_server.records.restarts import Restart

ROLLBACK = RollbackRecord(round=5, devices=[1], recomputed=3, found=False)
EVENTS = [
    startup.ServerListening(address="host:1"),
    startup.MetricsServed(address="host:2"),
    startup.DashboardServed(url="http://host:3/"),
    startup.RunResumed(Restart(round=0, again=2)),
    startup.RunResumed(Restart(round=4, again=0, file="4.npz")),
    startup.RunAlreadyFinished(directory="out"),
    startup.DevicesAwaited(devices=[1], advice="set a quorum"),
    startup.DevicesAwaited(devices=[0, 1]),
    startup.DatasetDownloading(devices=[1], mb=0.5, of_mb=2.0),
    startup.RunStarted(round=0),
    devices.DevicesJoined(devices=[1], address="host:4", version="1.0", role="honest"),
    devices.DevicesReady(devices=[1], peer="ipv4:host:4"),
    devices.SetupAbandoned(devices=[1], peer="ipv4:host:4"),
    devices.DevicesDisconnected(devices=[0, 1]),
    devices.ConnectionReplaced(devices=[1], address="host:5", previous="host:4"),
    devices.StateRestored(round=5, device=1),
    devices.StateLost(round=5, device=1),
    devices.ArithmeticMatched(devices=[1], build="x86"),
    devices.ArithmeticDiffered(devices=[1], build="arm"),
    devices.SampleCountChanged(device=1, samples=9000, before=10),
    devices.ScriptVersionReported(devices=[1], sites="device 1", version="a"),
    devices.ScriptVersionChanged(previous="a", devices=[1], sites="device 1", version="b"),
    devices.ScriptVersionsDiffer([1], Notice("script-versions-differ", "a and b", (0, 1))),
    devices.ScriptFailed(
        devices=[1], sites="device 1", is_final=False, reason=FailureReason.LOST_STATE, text="gone"
    ),
    round_event(3, 2, accuracy=0.5, metrics={"perplexity": None}, sites={"loss": 0.5}),
    round_event(3, 2, evaluated=False, skipped="no device replied"),
    training.RoundStillOpen(round=5, seconds=30.5, devices=[1]),
    training.DeadlineMissed(round=5, devices=[1]),
    training.DeadlineMissed(round=5, devices=[1], waited_s=61.0),
    training.RoundExtended(round=5, devices=[1], reason="too few", extensions_left=0),
    training.RoundPaused(round=5, devices=[1], reason="too few", seconds=1500.0),
    training.TrainingStalled(devices=[0, 1], needed=1, reason="too few"),
    training.TrainingContinued(),
    training.CheckpointWritten(round=5, file="5.npz", seconds=0.25),
    training.CheckpointFailed(round=5, reason="disk full"),
    training.WarningIssued(Notice("example", "about a setting")),
    training.WarningIssued(Notice("example", "about a device\n", (1,))),
    defense.ReplyRejected(round=5, device=1, reason="NaN\x1b"),
    defense.StrayReply(round=5, device=1, reason="old round"),
    defense.DevicesCutOff(devices=[1], reason="flood"),
    defense.StrangerRejected(reason="no Join"),
    defense.CertificateRevoked(devices=[1], reason="revoked"),
    defense.CertificatesChecked(expires={"server": 86400.0}),
    defense.AuditFailed(round=5, device=1, out=True, reason="device 1 was caught"),
    defense.SearchStarted(devices=[1]),
    defense.RollbackDecided.of(ROLLBACK),
    shutdown.StopRequested(reason="SIGTERM"),
    shutdown.FinalModelPending(devices=[1]),
    shutdown.FinalModelUndelivered(devices=[1]),
    shutdown.VerdictReached(kind="stopped", text="stopped by SIGTERM", exit_status=1),
    shutdown.RunFinished(directory="out"),
    shutdown.RunStopped(reason="SIGTERM", resumable=True),
    shutdown.ServerStaying(devices=[1], seconds=60.0),
    shutdown.DevicesNotified(devices=[1]),
]
EXPECTED = Path(__file__).with_name("json_form.jsonl").read_text("utf-8").splitlines()


def logged_fields(record: logging.LogRecord) -> dict[str, Any]:
    standard = vars(logging.makeLogRecord({}))
    extra = {key: value for key, value in vars(record).items() if key not in standard}
    extra.pop("asctime", None)
    return {"level": record.levelname, "message": record.getMessage(), **extra}


@pytest.mark.parametrize(
    ("event", "expected"),
    list(zip(EVENTS, EXPECTED, strict=True)),
    ids=[each.name() for each in EVENTS],
)
def test_keeps_the_form_of_an_event(
    event: Event,
    expected: str,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
) -> None:
    caplog.set_level(logging.INFO, "comlad_server")

    EventLog(2).observe(event)
    event_printer(as_json=False)(event)
    text = capsys.readouterr().out
    event_printer(as_json=True)(event)
    printed = [json.loads(line) for line in capsys.readouterr().out.splitlines()]

    log = [logged_fields(record) for record in caplog.records]
    assert json.dumps({"log": log, "json": printed, "stdout": text}) == expected


def test_a_launcher_reads_every_printed_event() -> None:
    progress = training.RoundProgress(3, {"loss": None, "perplexity": 2.0}, sites={"loss": 0.5})
    printed = [event for event in [*EVENTS, progress] if event.in_json_output]

    assert [parse_event(json.dumps(event.to_json())) for event in printed] == printed
