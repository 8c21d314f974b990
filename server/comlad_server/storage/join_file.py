"""Save the join records in joins.jsonl, so that they survive a crash of the server.

Each line is an entry of "joined" in summary.json. A changed record is appended, and overrides the
earlier lines about its devices. The cost of a join thus does not grow with the number of devices.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from comlad.system.files import write_record
from comlad.system.run_directory import RunDirectory
from comlad_server.records.joins import JoinedDevices, JoinRecord, group_joins, joins_by_device
from comlad_server.records.json_values import from_json_values, to_json_values

JOIN_FILE = "joins.jsonl"


class JoinFile:
    """The file joins.jsonl in a run's directory. A method that writes may raise OSError."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / JOIN_FILE
        self._directory = RunDirectory(directory)

    def read(self) -> dict[int, JoinRecord]:
        """Return the records by device ID; empty if the file is missing or unreadable."""
        try:
            lines = self.path.read_bytes().splitlines()
        except OSError:
            return {}

        groups = []
        for line in lines:
            with suppress(ValueError):  # a crash may have damaged it
                groups.append(from_json_values(json.loads(line), JoinedDevices))
        return joins_by_device(groups)

    def append(self, records: Mapping[int, JoinRecord]) -> None:
        """Add the new records of some devices."""
        self._directory.checked()
        with self.path.open("ab") as file:
            file.write(_encode(records))

    def rewrite(self, records: Mapping[int, JoinRecord]) -> None:
        """Replace the file with the records of all devices."""
        self._directory.checked()
        write_record(self.path, _encode(records))


def _encode(records: Mapping[int, JoinRecord]) -> bytes:
    lines = [json.dumps(to_json_values(group)) + "\n" for group in group_joins(records)]
    return "".join(lines).encode()
