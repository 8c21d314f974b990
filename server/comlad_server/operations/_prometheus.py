"""Prometheus metrics, computed from the run's status at each scrape."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, cast
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from prometheus_client import CollectorRegistry, Metric, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from comlad.config import check_address, split_address
from comlad.runs import SITE_PREFIX, DeviceStatus, RunStatus
from comlad_server._options import cannot_listen
from comlad_server.operations._tracker import StatusTracker

# The standard library's backlog of 5 is too small for many concurrent scrapes.
_WAITING_CONNECTIONS = 128


class MetricsCollector(Collector):
    def __init__(self, tracker: StatusTracker) -> None:
        self._tracker = tracker

    def collect(self) -> list[Metric]:
        return [metric for metric in _metrics(self._tracker.status()) if metric.samples]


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
        server, thread = start_http_server(port, host, registry)
    except OSError as error:
        raise cannot_listen("--metrics", address) from error
    metrics = cast(WSGIApplication, server.get_app())

    def answer(environment: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if environment["PATH_INFO"] != "/health":
            return metrics(environment, start_response)
        status = "200 OK" if is_healthy() else "503 Service Unavailable"
        start_response(status, [("Content-Type", "text/plain")])
        return [b""]

    server.set_app(answer)
    server.socket.listen(_WAITING_CONNECTIONS)
    try:
        yield f"{address.rpartition(':')[0]}:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def _metrics(status: RunStatus) -> Iterator[Metric]:
    yield _metric("rounds_total", "Rounds closed.", status.closed_rounds)
    yield _metric("round", "The open round.", status.closed_rounds)
    yield _metric("loss", "Loss of the last evaluated model.", status.loss)
    text = "Accuracy of the last evaluated model on held-out samples."
    yield _metric("accuracy", text, status.accuracy)
    text = "Latest value of each metric of the server, and of each combined site metric."
    yield _metric("metric", text, status.metrics, "name")
    yield _metric("checkpoint_round", "Rounds in the newest checkpoint.", status.checkpoint_round)
    text = "Duration of the closed rounds by phase."
    yield _metric("round_seconds_total", text, status.phases, "phase")
    text = "Bytes of all devices by layer; up is from device to server."
    yield _metric("bytes_total", text, status.bytes, "direction", "layer")
    yield _metric("faults_total", "Faults by kind.", status.faults, "kind")
    yield _metric("audits_total", "Updates recomputed by audits.", status.audited or None)
    name = "certificate_expiration_timestamp_seconds"
    text = "Expiry time of a certificate, in Unix time."
    yield _metric(name, text, status.certificates, "certificate")
    late = sum(device.late for device in status.devices)
    states = {"expected": len(status.devices), "connected": status.connected, "late": late}
    yield _metric("devices", "Devices by state.", states, "state")

    def by_device(name: str, text: str, of: Callable[[DeviceStatus], Any], *labels: str) -> Metric:
        values = {each.device: of(each) for each in status.devices}
        return _metric(name, text, values, "device", *labels)

    def message_bytes(device: DeviceStatus) -> dict[str, int]:
        return {direction: counts.get("message", 0) for direction, counts in device.bytes.items()}

    def claimed(device: DeviceStatus) -> dict[str, float]:
        """Only the combined metrics; otherwise one device could add series forever."""
        metrics = device.claimed.get("metrics", {}).items()
        return {k: x for k, x in metrics if status.metrics.get(SITE_PREFIX + k) is not None}

    text = "Message bytes of one device, without those that the devices of a process share."
    yield by_device("device_bytes_total", text, message_bytes, "direction")
    text = "1 for a device that an audit has excluded."
    yield by_device("caught", text, lambda each: {each.caught: 1} if each.caught else {}, "reason")
    text = "Rounds in which a device's reply was accepted."
    yield by_device("participation_total", text, lambda each: each.accepted)
    text = "Steps that used a device's update."
    yield by_device("counted_total", text, lambda each: each.counted_rounds)
    text = "Age of a device's cached update."
    yield by_device("staleness_rounds", text, lambda each: each.staleness)
    text = "Number of training samples, as reported by the device."
    yield by_device("claimed_samples", text, lambda each: each.claimed.get("samples"))
    text = "Latest value of a metric, as reported by the device."
    yield by_device("claimed_metric", text, claimed, "name")


def _metric(name: str, text: str, values: Any, *labels: str) -> Metric:
    """A counter if the name ends with _total, otherwise a gauge.

    `values` has one level of mappings for each label. A value of None is left out.
    """
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = kind(f"comlad_{name}", text, labels=labels)
    samples: list[tuple[list[str], Any]] = [([], values)]
    for _ in labels:
        samples = [([*keys, str(k)], x) for keys, nested in samples for k, x in nested.items()]
    for keys, value in samples:
        if value is not None:
            family.add_metric(keys, value)
    return family
