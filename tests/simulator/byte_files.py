"""Read the byte counts in a run's files as plain JSON, without any of the ledger's code."""

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

Json = Mapping[str, Any]


class Entry(NamedTuple):
    """The key of one count."""

    owners: tuple[int, ...]  # one device, the devices of a stream, or no device
    direction: str
    layer: str


class ByteFiles:
    """The contents of rounds.jsonl and traffic.json.

    Attributes:
        unrecorded: The accounts in traffic.json, by purpose.
        accounts: All accounts of both files, each with its purpose.
    """

    def __init__(self, directory: Path) -> None:
        lines = (directory / "rounds.jsonl").read_bytes().splitlines()
        self.lines: list[Json] = [json.loads(line) for line in lines]
        self.unrecorded: Json = {}
        if (path := directory / "traffic.json").exists():
            self.unrecorded = json.loads(path.read_bytes())["unrecorded"]

        tables = [*map(purposes_of, self.lines), self.unrecorded]
        self.accounts = [item for table in tables for item in table.items()]

    def total(self, purpose: str | None = None) -> Counter[Entry]:
        """The counts of one purpose, or of all."""
        return add_up(account for name, account in self.accounts if purpose in (None, name))


def purposes_of(line: Json) -> Json:
    """The accounts of a line of rounds.jsonl, by purpose."""
    return line.get("purposes") or {"rounds": line}


def add_up(accounts: Iterable[Json]) -> Counter[Entry]:
    """Add the keys `devices` and `streams` of several accounts."""
    counts = Counter[Entry]()
    for account in accounts:
        for direction in ("up", "down"):
            for layer, row in account["devices"].get(direction, {}).items():
                for device, count in enumerate(row):
                    counts[Entry((device,), direction, layer)] += count
            for stream in account.get("streams", ()):
                for layer, count in stream[direction].items():
                    counts[Entry(tuple(stream["devices"]), direction, layer)] += count
    return counts
