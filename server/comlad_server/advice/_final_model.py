"""Warn if the final model is expensive to download, or has not reached every device."""

from comlad.errors import Notice
from comlad.wire import readable_bytes
from comlad_server.events import format_devices
from comlad_server.events.measurements import FinalModelOffered
from comlad_server.records import EngineFacts

# The log mentions the cost of the final model if it exceeds both of these.
_NOTABLE_ROUNDS = 10
_NOTABLE_BYTES = 10**7


def download_cost_warnings(offer: FinalModelOffered) -> list[Notice]:
    """Describe the download if it is much larger than that of a round.

    Warns:
        large-final-model: Downloading the final model costs each device at least as much as ten
            rounds.
            Fix: If the devices do not need the model, set `devices.final_model = false`.
    """
    size = offer.model_bytes
    if size < max(_NOTABLE_ROUNDS * offer.round_bytes, _NOTABLE_BYTES):
        return []
    text = (
        f"each device downloads {readable_bytes(size)} for the final model, as much as in "
        f"{size / offer.round_bytes:,.0f} rounds; devices.final_model = false turns this off"
    )
    return [Notice("large-final-model", text)]


def delivery_warnings(engine: EngineFacts) -> list[Notice]:
    """Name the devices whose download or evaluation was unfinished when the wait ended.

    Warns:
        final-model-cut-off: The server stopped waiting while devices were still downloading or
            evaluating the final model.
            Fix: Start the server with --resume to offer the model again.
    """
    delivery = engine.final_model
    if engine.provisional or delivery is None or not delivery.cut_off:
        return []
    text = (
        f"the wait for the final model ended before {format_devices(delivery.cut_off)} had "
        "downloaded and evaluated it; to offer it again, start the server with --resume"
    )
    return [Notice("final-model-cut-off", text, devices=tuple(delivery.cut_off))]
