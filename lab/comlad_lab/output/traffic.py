"""Format the ledger's summary of a run's traffic."""

from collections.abc import Iterable, Iterator, Mapping

from comlad.wire import readable_bytes
from comlad_server.ledger import Bytes, Figure, Purpose
from comlad_server.records import Summary

# Follows a byte count that omits the overhead of an SSH tunnel.
TUNNEL_MARK = "‡"
# The server counts these layers at its own socket, which then leads only to `ssh`.
TUNNELED_LAYERS = ("tcp", "link")

# These marks precede the figures that are estimates, and those that include setup.
_ESTIMATE_MARK = "~"
_SETUP_MARK = "°"
_NOTES = {
    _ESTIMATE_MARK: "estimated: devices that share a connection get equal parts of it",
    _SETUP_MARK: "includes setup or recovery, because the median device had no round without them",
}


def describe_traffic(summary: Summary) -> list[str]:
    """The lines about traffic in `describe_summary`."""
    traffic = summary.traffic
    lines = []
    for direction, layers in traffic.total.bytes.items():
        marked = {marked_layer(layer, summary): count for layer, count in layers.items()}
        lines.append(f"  {direction:<8}  {describe_layers(marked)}")

    layer = _shown_layer(traffic.total.bytes["up"])
    parts = [
        f"{purpose} {readable_bytes(size)}"
        for purpose, account in traffic.purposes.items()
        if (size := _two_way(account.bytes, layer))
    ]
    if parts and traffic.purposes.keys() != {Purpose.ROUNDS}:
        text = f"{marked_layer(layer, summary)}: {', '.join(parts)}"
        if without_device := _two_way(traffic.total.no_device, layer):
            text += f" ({readable_bytes(without_device)} unattributed)"
        lines.append(f"  purposes  {text}")

    device_lines = list(_median_device_lines(summary))
    device_lines += explain_figure_marks(device_lines)
    for position, line in enumerate(device_lines):
        label = "" if position else "device"
        lines.append(f"  {label:<8}  {line}")
    if summary.tunneled_hosts:
        lines.append(f"            {explain_tunnel_mark(summary.tunneled_hosts)}")
    return lines


def _median_device_lines(summary: Summary) -> Iterator[str]:
    traffic = summary.traffic
    setup = traffic.per_device.get(Purpose.SETUP, {})
    for label, figures in (("per round", traffic.per_round), ("setup, once", setup)):
        if not any(figures.values()):
            continue
        layer = _shown_layer([*figures["up"], *figures["down"]])
        texts = [
            f"{direction} {_describe_figure(layers[layer])}"
            for direction, layers in figures.items()
            if layer in layers
        ]
        yield f"{label}: {', '.join(texts)}; median {marked_layer(layer, summary)} bytes"


def _describe_figure(figure: Figure) -> str:
    text = figure_marks(figure) + readable_bytes(figure.median)
    low = readable_bytes(figure.low)
    high = readable_bytes(figure.high)
    return text if low == high else f"{text} ({low} to {high})"


def _shown_layer(measured: Iterable[str]) -> str:
    return "tcp" if "tcp" in measured else "message"


def _two_way(counts: Bytes, layer: str) -> int:
    return sum(layers.get(layer, 0) for layers in counts.values())


def figure_marks(*figures: Figure) -> str:
    """The marks of a number that is based on these figures; usually empty."""
    marks = ""
    if any(figure.is_estimate for figure in figures):
        marks += _ESTIMATE_MARK
    if any(figure.includes_setup for figure in figures):
        marks += _SETUP_MARK
    return marks


def explain_figure_marks(texts: Iterable[str]) -> list[str]:
    """The footnote of each mark of `figure_marks` that occurs in these texts."""
    joined = "".join(texts)
    return [f"{mark} {note}" for mark, note in _NOTES.items() if mark in joined]


def format_range(*figures: Figure) -> str:
    """The range of the devices' counts, such as "103–1,025"; empty if they do not differ."""
    low = round(min((figure.low for figure in figures), default=0))
    high = round(max((figure.high for figure in figures), default=0))
    return "" if low == high else f"{low:,}–{high:,}"


def describe_layers(layers: Mapping[str, int]) -> str:
    """Format byte counts by protocol layer, such as payload, message and tcp."""
    return ", ".join(f"{layer} {readable_bytes(count)}" for layer, count in layers.items())


def explain_tunnel_mark(hosts: Iterable[str]) -> str:
    """The footnote for byte counts that include devices on these tunneled hosts."""
    return f"{TUNNEL_MARK} omits the overhead of the SSH tunnel to {', '.join(hosts)}"


def marked_layer(layer: str, summary: Summary) -> str:
    """The name of a protocol layer, with `TUNNEL_MARK` if a tunnel affects its counts."""
    is_affected = layer in TUNNELED_LAYERS and bool(summary.tunneled_hosts)
    return layer + TUNNEL_MARK if is_affected else layer
