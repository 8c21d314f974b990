"""The log of a simulation, with virtual times. Equal seeds give equal traces."""

from collections.abc import Mapping
from typing import Any

from simulator.machine import is_alive, now

# These events and fields depend on the host, or say nothing about the protocol.
_HIDDEN_EVENTS = {"summary", "listening", "arithmetic_match", "unfinished", "round", "traffic"}
_HIDDEN_FIELDS = {"event", "file", "directory", "peer"}


class Trace:
    def __init__(self) -> None:
        self.lines: list[str] = []

    def add(self, actor: str, text: str) -> None:
        if is_alive():
            self.lines.append(f"{now():10.3f}  {actor:<12}  {text}")

    def add_event(self, event: Mapping[str, Any]) -> None:
        """Add an event of the server's log."""
        if event["event"] in _HIDDEN_EVENTS:
            return
        fields = [
            f"{key}={value:.3f}" if isinstance(value, float) else f"{key}={value}"
            for key, value in event.items()
            if key not in _HIDDEN_FIELDS
        ]
        self.add("server", " ".join([f"logs {event['event']}", *fields]))
