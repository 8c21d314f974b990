"""Warn if the final model has not reached every device."""

from comlad.errors import Notice
from comlad_server.records.events.text import format_devices
from comlad_server.records.summary import EngineSummary


def delivery_warnings(engine: EngineSummary) -> list[Notice]:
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
