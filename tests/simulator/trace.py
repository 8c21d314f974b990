"""The log of a simulation, with virtual times. Equal seeds give equal traces."""

import re

from comlad_server.records.events.base import Event
from simulator.machine import is_alive, now

# These events and fields depend on the host, or say nothing about the protocol.
_HIDDEN_EVENTS = {"listening", "arithmetic_match"}
_TEMPORARY_PATH = re.compile(r"(?<==)[^=]*(?= or its rounds\.jsonl)")  # it differs between runs
_HIDDEN_FIELDS = {"event", "file", "directory", "peer"}


class Trace:
    def __init__(self) -> None:
        self.lines: list[str] = []

    def add(self, actor: str, text: str) -> None:
        text = _TEMPORARY_PATH.sub("DIRECTORY", text)
        if is_alive():
            self.lines.append(f"{now():10.3f}  {actor:<12}  {text}")

    def add_event(self, event: Event) -> None:
        """Add an event of the server's log."""
        if event.name() in _HIDDEN_EVENTS or event.message() is None:
            return
        fields = [
            f"{key}={value:.3f}" if isinstance(value, float) else f"{key}={value}"
            for key, value in event.to_json().items()
            if key not in _HIDDEN_FIELDS
        ]
        self.add("server", " ".join([f"logs {event.name()}", *fields]))
