"""Events of a run, for tests without a server."""

import json
from typing import Any
from urllib.request import urlopen

from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment
from comlad_server.monitoring.advice.devices import with_device_advice
from comlad_server.monitoring.prometheus import MetricsCollector
from comlad_server.monitoring.tracker import StatusTracker
from comlad_server.records.events.base import Event
from comlad_server.records.events.defense import CertificatesChecked
from comlad_server.records.events.devices import DevicesReady
from comlad_server.records.events.training import CheckpointWritten, RoundRecorded
from comlad_server.records.findings import Finding
from comlad_server.records.round_record import AuditRecord, Participation, RoundRecord

# Device 0 claims nothing, device 1 a sample count, and device 2 also metrics.
CLAIMED = {
    "samples": {"1": 10**12, "2": 80},
    "reports": {"2": {"round": 0, "metrics": {"loss": 0.25, "accuracy": 0.75}}},
}


def experiment_of(devices: int, rounds: int = 100) -> Experiment:
    tables = {
        "name": "small",
        "rounds": rounds,
        "devices": {"count": devices},
        "problem": {"kind": "linear-regression", "dimension": 20},
        "step": {"learning_rate": 1e-6},
    }
    return read_experiment(tables)


def round_event(
    round: int,
    devices: int,
    own: dict[str, int] | None = None,
    *,
    evaluated: bool = True,
    **changes: Any,
) -> RoundRecorded:
    """A closed round in which every device received ten times the bytes that it sent.

    Args:
        round: t.
        devices: N.
        own: Bytes that a device sent, by layer.
        evaluated: Whether the model was evaluated.
        changes: Other keys of the line in rounds.jsonl, such as `CLAIMED`.
    """
    own = {"payload": 100, "message": 120} if own is None else own
    by_device = {
        direction: {layer: [times * count] * devices for layer, count in own.items()}
        for direction, times in (("up", 1), ("down", 10))
    }
    totals = {
        direction: {layer: sum(counts) for layer, counts in layers.items()}
        for direction, layers in by_device.items()
    }
    line = {
        "round": round,
        **({"loss": 1 / (round + 1)} if evaluated else {}),
        "update_norm": 0.5,
        "missing": [],
        "rejected": {},
        "bytes": totals,
        "devices": by_device,
        "seconds": 0.1,
        "phases": {"replies": 0.08, "close": 0.02, "record": 0.01},
    }
    return RoundRecorded(record=RoundRecord.from_text(json.dumps(line | changes)))


def ready(*devices: int) -> Event:
    return DevicesReady(devices=list(devices), peer="ipv6:%5B::1%5D:4711")


def tracker_after(*events: Event, devices: int = 3, clock: Any = lambda: 0.0) -> StatusTracker:
    tracker = StatusTracker(experiment_of(devices), clock=clock, annotate=with_device_advice)
    for event in events:
        tracker.observe(event)
    return tracker


def metric_labels() -> dict[str, set[str]]:
    """The labels of each metric that a server can have."""
    audit = AuditRecord((1,), (Finding(1, 1, "wrong", "zeros"),))
    tracker = tracker_after(
        round_event(0, 3, accuracy=0.5, claimed=CLAIMED, sites={"loss": 0.25}),
        RoundRecorded(
            record=replace(
                round_event(1, 3, accuracy=0.5).record,
                participation=Participation(missing=frozenset([2]), audit=audit),
            )
        ),
        CheckpointWritten(round=1, file="f", seconds=0.1),
        CertificatesChecked(expires={"server": 2e9}),
    )
    families = MetricsCollector(tracker).collect()
    return {sample.name: {*sample.labels} for family in families for sample in family.samples}


def scraped(address: str) -> dict[tuple[str, ...], float]:
    """All samples of the metrics by name and label values."""
    with urlopen(f"http://{address}/metrics") as response:
        text = response.read().decode()
    return {
        (sample.name, *(value for _, value in sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
