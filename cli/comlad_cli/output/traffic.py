"""Format the ledger's summary of a run's traffic."""

from collections.abc import Iterable, Mapping

from comlad.wire.byte_units import readable_bytes
from comlad_server.ledger.figures import Figure
from comlad_server.records.summary import Summary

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
