"""Prometheus metrics, computed from the run's status at each scrape."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import cast
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from prometheus_client import CollectorRegistry, Metric, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from comlad.config import check_address, split_address
from comlad.runs import SITE_PREFIX, RunStatus
from comlad_server._transport import cannot_listen
from comlad_server.operations._tracker import StatusTracker

# The standard library's backlog of 5 is too small for many concurrent scrapes.
_WAITING_CONNECTIONS = 128

_Family = type[CounterMetricFamily] | type[GaugeMetricFamily]
_Values = Mapping[str, float]
_ASYNCHRONOUS: Mapping[str, tuple[_Family, str, str]] = {
    "counted_rounds": (CounterMetricFamily, "comlad_counted", "Steps that used a device's update."),
    "staleness": (GaugeMetricFamily, "comlad_staleness_rounds", "Age of a device's cached update."),
}


class MetricsCollector(Collector):
    """Converts the run's status into metrics."""

    def __init__(self, tracker: StatusTracker) -> None:
        self._tracker = tracker

    def collect(self) -> Iterator[Metric]:
        return _metrics(self._tracker.status())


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
    yield CounterMetricFamily("comlad_rounds", "Rounds closed.", value=status.closed_rounds)
    for name, text, value in (
        ("round", "The open round.", status.closed_rounds),
        ("loss", "Loss of the last evaluated model.", status.loss),
        ("accuracy", "Accuracy of the last evaluated model on held-out samples.", status.accuracy),
        ("checkpoint_round", "Rounds in the newest checkpoint.", status.checkpoint_round),
    ):
        if value is not None:
            yield GaugeMetricFamily(f"comlad_{name}", text, value=value)
    text = "Duration of the closed rounds by phase."
    yield _labelled(CounterMetricFamily, "comlad_round_seconds", text, "phase", status.phases)
    text = "Bytes of all devices by layer; up is from device to server."
    layers = CounterMetricFamily("comlad_bytes", text, labels=["layer", "direction"])
    for direction, counts in status.bytes.items():
        for layer, count in counts.items():
            layers.add_metric([layer, direction], count)
    yield layers
    text = "Message bytes of one device, without those that the devices of a process share."
    own = CounterMetricFamily("comlad_device_bytes", text, labels=["device", "direction"])
    for device in status.devices:
        for direction, counts in device.bytes.items():
            own.add_metric([str(device.device), direction], counts.get("message", 0))
    yield own
    yield _labelled(CounterMetricFamily, "comlad_faults", "Faults by kind.", "kind", status.faults)
    if status.audited:
        text = "Updates recomputed by audits."
        yield CounterMetricFamily("comlad_audits", text, value=status.audited)
    text = "Expiry time of a certificate, in Unix time."
    name = "comlad_certificate_expiration_timestamp_seconds"
    yield _labelled(GaugeMetricFamily, name, text, "certificate", status.certificates)
    late = sum(device.late for device in status.devices)
    states = {"expected": len(status.devices), "connected": status.connected, "late": late}
    yield _labelled(GaugeMetricFamily, "comlad_devices", "Devices by state.", "state", states)
    text = "1 for a device that an audit has excluded."
    caught = GaugeMetricFamily("comlad_caught", text, labels=["device", "reason"])
    for device in status.devices:
        if device.caught:
            caught.add_metric([str(device.device), device.caught], 1)
    if caught.samples:
        yield caught
    text = "Rounds in which a device's reply was accepted."
    accepted = {str(device.device): device.accepted for device in status.devices}
    yield _labelled(CounterMetricFamily, "comlad_participation", text, "device", accepted)
    for field, (kind, name, text) in _ASYNCHRONOUS.items():
        known = {str(each.device): getattr(each, field) for each in status.devices}
        if values := {device: value for device, value in known.items() if value is not None}:
            yield _labelled(kind, name, text, "device", values)
    yield from _reported(status)


def _reported(status: RunStatus) -> Iterator[Metric]:
    """The named metrics of the run, and the values that devices report."""
    claims = {str(each.device): each.claimed for each in status.devices}
    if samples := {i: claim["samples"] for i, claim in claims.items() if "samples" in claim}:
        text = "Number of training samples, as reported by the device."
        yield _labelled(GaugeMetricFamily, "comlad_claimed_samples", text, "device", samples)
    if metrics := {name: value for name, value in status.metrics.items() if value is not None}:
        text = "Latest value of each metric of the server, and of each combined site metric."
        yield _labelled(GaugeMetricFamily, "comlad_metric", text, "name", metrics)
    text = "Latest value of a metric, as reported by the device."
    family = GaugeMetricFamily("comlad_claimed_metric", text, labels=["device", "name"])
    for device, claim in claims.items():
        for name, value in claim.get("metrics", {}).items():
            if SITE_PREFIX + name in metrics:  # otherwise one device could add series forever
                family.add_metric([device, name], value)
    if family.samples:
        yield family


def _labelled(kind: _Family, name: str, text: str, label: str, values: _Values) -> Metric:
    family = kind(name, text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family
