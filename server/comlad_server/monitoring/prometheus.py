"""Prometheus metrics, computed from the run's status at each scrape."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from threading import Thread
from typing import Any
from wsgiref.types import StartResponse, WSGIEnvironment

from prometheus_client import CollectorRegistry, Metric, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from comlad.config.arguments import check_address, split_address
from comlad.rounds.evaluation import SITE_PREFIX
from comlad_server.ledger.figures import medians
from comlad_server.monitoring.http_server import BoundedServer
from comlad_server.monitoring.tracker import StatusTracker
from comlad_server.options import cannot_listen, warn_if_unreachable
from comlad_server.records.device_record import DeviceRecord
from comlad_server.records.status import RunStatus


class MetricsCollector(Collector):
    """Converts the tracker's status to metric families, omitting those without a value."""

    def __init__(self, tracker: StatusTracker) -> None:
        self._tracker = tracker

    def collect(self) -> list[Metric]:
        status = self._tracker.status()
        metrics = [*_run_metrics(status), *_device_metrics(status)]
        return [metric for metric in metrics if metric.samples]


@contextmanager
def serve_metrics(
    address: str, tracker: StatusTracker, is_healthy: Callable[[], bool]
) -> Iterator[str]:
    """Serve /metrics and /health while the block runs; yields the address with the actual port."""
    check_address("--metrics", address)
    host, port = split_address(address)
    registry = CollectorRegistry()
    registry.register(MetricsCollector(tracker))
    try:
        server = BoundedServer(host, port)
    except OSError as error:
        raise cannot_listen("--metrics", address) from error
    warn_if_unreachable("--metrics", address)

    metrics = make_wsgi_app(registry)

    def answer(environment: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if environment["PATH_INFO"] != "/health":
            body: Iterable[bytes] = metrics(environment, start_response)
            return body
        status = "200 OK" if is_healthy() else "503 Service Unavailable"
        start_response(status, [("Content-Type", "text/plain")])
        return [b""]

    server.set_app(answer)
    # `shutdown` waits for the next poll, which by default delays the end of a run by up to 0.5 s.
    thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)
    thread.start()
    try:
        yield f"{address.rpartition(':')[0]}:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def _run_metrics(status: RunStatus) -> Iterator[Metric]:
    yield _metric("rounds_total", "Rounds closed.", status.closed_rounds)
    yield _metric("round", "The open round.", status.closed_rounds)
    yield _metric("loss", "Loss of the last evaluated model.", status.loss)
    yield _metric(
        "accuracy", "Accuracy of the last evaluated model on held-out samples.", status.accuracy
    )
    yield _metric(
        "metric",
        "Latest value of each metric of the server, and of each combined site metric.",
        status.metrics,
        labels=["name"],
    )
    yield _metric(
        "metric_sites",
        "Number of devices that a combined site metric covers.",
        {name: coverage.sites for name, coverage in status.coverage.items()},
        labels=["name"],
    )
    yield _metric("checkpoint_round", "Rounds in the newest checkpoint.", status.checkpoint_round)
    yield _metric(
        "round_seconds_total",
        "Duration of the closed rounds by phase.",
        status.phases,
        labels=["phase"],
    )
    yield _metric(
        "bytes_total",
        "Bytes of all devices by layer; up is from device to server.",
        status.bytes,
        labels=["direction", "layer"],
    )
    yield _metric(
        "purpose_bytes_total",
        "Bytes of all devices by purpose; they add up to comlad_bytes_total.",
        status.purposes,
        labels=["purpose", "direction", "layer"],
    )
    yield _metric(
        "round_bytes",
        "Bytes per round of the median device, without configured attackers.",
        medians(status.per_round),
        labels=["direction", "layer"],
    )
    yield _metric("faults_total", "Faults by kind.", status.faults, labels=["kind"])
    yield _metric("audits_total", "Updates recomputed by audits.", status.audited or None)
    yield _metric(
        "certificate_expiration_timestamp_seconds",
        "Expiry time of a certificate, in Unix time.",
        status.certificates,
        labels=["certificate"],
    )

    late_devices = [device for device in status.devices if device.late]
    states = {
        "expected": len(status.devices),
        "connected": status.connected,
        "late": len(late_devices),
    }
    yield _metric("devices", "Devices by state.", states, labels=["state"])


def _device_metrics(status: RunStatus) -> Iterator[Metric]:
    def by_device(value_of: Callable[[DeviceRecord], Any]) -> dict[int, Any]:
        return {device.device: value_of(device) for device in status.devices}

    def message_bytes(device: DeviceRecord) -> dict[str, int]:
        return {direction: counts.get("message", 0) for direction, counts in device.bytes.items()}

    def claimed_metrics(device: DeviceRecord) -> dict[str, float]:
        """Return the device's values of the metrics that the server combines over devices.

        Other names are dropped, because one device could otherwise add time series without limit.
        """
        return {
            name: value
            for name, value in device.claimed.get("metrics", {}).items()
            if status.metrics.get(SITE_PREFIX + name) is not None
        }

    yield _metric(
        "device_bytes_total",
        "Message bytes of one device, without those that the devices of a process share.",
        by_device(message_bytes),
        labels=["device", "direction"],
    )
    yield _metric(
        "caught",
        "1 for a device that an audit has excluded.",
        {device.device: {device.caught: 1} for device in status.devices if device.caught},
        labels=["device", "reason"],
    )
    # Only the fixed reason is a label, because a device's text could add time series without limit.
    failures = by_device(lambda device: device.failure)
    yield _metric(
        "latest_failure",
        "1 for the reason of a device's latest failure.",
        {device: {failure.reason.value: 1} for device, failure in failures.items() if failure},
        labels=["device", "reason"],
    )
    yield _metric(
        "participation_total",
        "Rounds in which a device's reply was accepted.",
        by_device(lambda device: device.accepted),
        labels=["device"],
    )
    yield _metric(
        "claimed_samples",
        "Number of training samples, as reported by the device.",
        by_device(lambda device: device.claimed.get("samples")),
        labels=["device"],
    )
    yield _metric(
        "claimed_metric",
        "Latest value of a metric, as reported by the device.",
        by_device(claimed_metrics),
        labels=["device", "name"],
    )


def _metric(name: str, text: str, values: Any, labels: Sequence[str] = ()) -> Metric:
    """Build a metric family: a counter if the name ends with _total, and otherwise a gauge.

    Without labels, `values` is a number. Each label adds one level of mappings, whose keys are the
    values of that label. Numbers that are None are left out.
    """
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = kind(f"comlad_{name}", text, labels=labels)
    for label_values, value in _flatten(values, depth=len(labels)):
        if value is not None:
            family.add_metric(label_values, value)
    return family


def _flatten(values: Any, depth: int) -> Iterator[tuple[list[str], Any]]:
    """Yield each leaf of `depth` levels of mappings, with the keys that lead to it."""
    if depth == 0:
        yield [], values
        return
    for key, nested in values.items():
        for inner_keys, value in _flatten(nested, depth - 1):
            yield [str(key), *inner_keys], value
