"""Pass events to observers, within the server or from its --json output."""

import json
import logging
from collections.abc import Callable, Iterable

from comlad_server._event_base import Event

logger = logging.getLogger("comlad_server")

Observer = Callable[[Event], None]


def fan_out(observers: Iterable[Observer]) -> Observer:
    """Combine observers into one; an observer that raises an exception is removed."""
    active = list(observers)

    def observe(event: Event) -> None:
        for observer in list(active):
            try:
                observer(event)
            except Exception:
                active.remove(observer)
                logger.exception("an observer of the run failed and was disabled")

    return observe


def parse_event(line: str | bytes) -> Event:
    """Read a line that `comlad-server --json` has printed."""
    fields = json.loads(line)
    classes = {each.name(): each for each in Event.__subclasses__() if each.in_json_output}
    return classes[fields["event"]].from_json(fields)
