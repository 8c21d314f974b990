"""The base class of all events, and the observers that receive them."""

import json
import logging
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import replace
from typing import Any, ClassVar, Self

import msgspec
from msgspec import Struct, structs

from comlad.errors import Notice, log_notice
from comlad.system.printable import printable
from comlad_server.records.events.text import MAX_WARNING_LENGTH
from comlad_server.records.json_values import to_json_values

logger = logging.getLogger("comlad_server")


class Event(Struct, frozen=True, tag_field="event", omit_defaults=True):
    """A fact about a run. By default, it is neither logged nor printed.

    The `tag` of a subclass is its name in JSON. Fields with their default value are omitted there.
    """

    level: ClassVar[int] = logging.INFO  # of a plain message; a notice is always a warning
    in_json_output: ClassVar[bool] = False  # whether --json prints the event
    in_text_output: ClassVar[bool] = False  # whether stdout shows the message without --json

    @classmethod
    def name(cls) -> str:
        return str(cls.__struct_config__.tag)

    def message(self) -> str | Notice | None:
        """The line in the log; None if the event is not logged."""
        return None

    def stdout_text(self) -> str | None:
        """The line on stdout without --json; None if the event is not printed."""
        return str(self.message()) if self.in_text_output else None

    def rate_limit_key(self) -> Hashable | None:
        """Events of one class with the same key get only a few log lines per minute.

        An event that a device can cause at will returns that device's ID. None means no limit.
        """
        return None

    def sanitized(self) -> Self:
        """A copy for the log. The fields `reason` and `notice` may quote an untrusted peer."""
        match structs.asdict(self):
            case {"reason": reason}:
                return structs.replace(self, reason=printable(reason))
            case {"notice": notice}:
                text = printable(notice.text, MAX_WARNING_LENGTH)
                return structs.replace(self, notice=replace(notice, text=text))
        return self

    def log(self, suffix: str = "") -> None:
        """Log the message without a rate limit. The log record also gets the JSON fields."""
        message = self.message()
        if isinstance(message, Notice):
            notice = replace(message, text=message.text + suffix)
            log_notice(logger, notice, extra=self.to_json())
        elif message is not None and logger.isEnabledFor(self.level):
            logger.log(self.level, "%s%s", message, suffix, extra=self.to_json())

    def to_json(self) -> dict[str, Any]:
        """The name and the fields, for the JSON log and for --json."""
        fields: dict[str, Any] = to_json_values(self)
        return fields

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Self:
        """The inverse of `to_json`, for the events that --json prints."""
        return msgspec.convert(fields, cls)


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
