"""The data of the panel that compares a run's traffic with uncompressed float32.

The comparison is the "two-way saving" in the tables of studies: the median device's payload in both
directions, against one float32 model and one float32 update per round.
"""

from msgspec import Struct

from comlad_server.ledger.accounts import DIRECTIONS, Purpose
from comlad_server.ledger.figures import Figures, two_way_saving
from comlad_server.ledger.ledger import TrafficSummary
from comlad_server.records.metrics import finite
from comlad_server.records.outcome import Saving
from comlad_server.records.reader import RunReader


class TrafficView(Struct, frozen=True, kw_only=True):
    """The traffic of the median device so far, in bytes."""

    parameters: int | None
    up: int  # the payload of all rounds
    down: int
    float32: float  # the payload of the same rounds in both directions, without compression
    overhead: int  # the rest of their traffic, up to `layer`
    layer: str
    has_tunnel: bool  # the TCP bytes of a finished run omit the overhead of an SSH tunnel
    setup: float | None  # at `setup_layer`, including the first model; None if not measured
    setup_layer: str
    float32_setup: float | None  # without the first model, which `float32` contains
    saving: float | None
    saving_with_setup: float | None  # None if `setup` is
    has_shared_downloads: bool
    includes_setup: bool


def traffic_view(parameters: int | None, run: RunReader) -> TrafficView | None:
    """Return the data of the traffic panel; None if it is unknown."""
    ledger = run.totals.ledger
    traffic = ledger.summary()
    per_round = traffic.per_round
    saving = Saving.of(traffic, parameters)
    if saving is None:
        return None

    rounds = ledger.rounds_per_device()
    up = _payload_of_rounds(traffic, "up", rounds)
    down = _payload_of_rounds(traffic, "down", rounds)
    round_payload = saving.up + saving.down
    float32 = rounds * saving.float32
    layer = "tcp" if _has_layer(per_round, "tcp") else "message"

    setup = None
    float32_setup = None
    saving_with_setup = None
    setup_figures = traffic.per_device.get(Purpose.SETUP, {})
    setup_layer = "tcp" if _has_layer(setup_figures, "tcp") else "payload"
    if setup_figures and _two_way(setup_figures, setup_layer):
        setup = _two_way(setup_figures, setup_layer)
        float32_setup = setup - _two_way(setup_figures, "payload")
        float32_setup += _buffers_sent_once(setup_figures, per_round)
        saving_with_setup = finite(two_way_saving(float32 + float32_setup, up + down + setup))

    return TrafficView(
        parameters=parameters,
        up=round(up),
        down=round(down),
        float32=float32,
        overhead=round(rounds * (_two_way(per_round, layer) - round_payload)),
        layer=layer,
        has_tunnel=run.summary is not None and bool(run.summary.tunneled_hosts),
        setup=setup,
        setup_layer=setup_layer,
        float32_setup=float32_setup,
        saving=finite(saving.factor),
        saving_with_setup=saving_with_setup,
        has_shared_downloads=saving.has_shared_downloads,
        includes_setup=saving.includes_setup,
    )


def _payload_of_rounds(traffic: TrafficSummary, direction: str, rounds: float) -> float:
    """The median device's payload in this many rounds, without a first message that is setup."""
    setup = traffic.per_device.get(Purpose.SETUP)
    if setup and setup[direction]["message"].median:
        rounds -= 1
    return rounds * traffic.per_round[direction]["payload"].median


def _buffers_sent_once(setup: Figures, per_round: Figures) -> float:
    """The bytes by which the buffers of the first model exceed those of a later round."""
    return max(setup["down"]["payload"].attached - per_round["down"]["payload"].attached, 0)


def _has_layer(figures: Figures, layer: str) -> bool:
    return all(layer in figures.get(direction, ()) for direction in DIRECTIONS)


def _two_way(figures: Figures, layer: str) -> float:
    return sum(figures[direction][layer].median for direction in DIRECTIONS)
