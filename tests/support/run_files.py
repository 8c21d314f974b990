"""Write the result files of a run without running it."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomli_w

from comlad.config.saved import RUN_FORMAT
from comlad.experiment.toml_tables import write_experiment
from comlad_server.records.json_values import to_json_values
from comlad_server.records.reader import RunReader
from support.run_events import experiment_of, round_event
from support.summaries import summary_with

__all__ = ["RunFiles"]


class RunFiles:
    """The directory of a run whose rounds a test writes.

    Args:
        directory: The output directory.
        devices: N.
        rounds: T.
    """

    def __init__(self, directory: Path, devices: int = 3, rounds: int = 100) -> None:
        self.directory = directory
        self.lines = list[dict[str, Any]]()
        self._devices = devices
        self._tables = write_experiment(experiment_of(devices, rounds))
        directory.mkdir(parents=True, exist_ok=True)
        self.configure()
        self._file = directory / "rounds.jsonl"
        self._file.touch()

    def configure(self, **tables: Any) -> None:
        """Replace top-level keys of the resolved settings."""
        self._tables |= tables
        record = {"format": RUN_FORMAT, "resolved": self._tables, "chosen": {}}
        (self.directory / "resolved.toml").write_text(tomli_w.dumps(record), "utf-8")
        (self.directory / "experiment.toml").touch()

    def add(self, *rounds: Mapping[str, Any], evaluated: bool = True) -> None:
        """Add rounds that differ from an ordinary one in these keys of rounds.jsonl."""
        for changes in rounds:
            event = round_event(len(self.lines), self._devices, evaluated=evaluated, **changes)
            self.lines.append(event.record.to_json())
            self.append(json.dumps(self.lines[-1]) + "\n")

    def append(self, text: str) -> None:
        """Add text to rounds.jsonl."""
        with self._file.open("a", encoding="utf-8") as file:
            file.write(text)

    def cut(self, rounds: int) -> None:
        """Keep only the first rounds, as a run that is resumed does."""
        del self.lines[rounds:]
        self._file.write_text("".join(json.dumps(line) + "\n" for line in self.lines), "utf-8")

    def finish(self, **summary: Any) -> None:
        """Write a summary. Its bytes are those of the rounds and of traffic.json."""
        (self.directory / "summary.json").unlink(missing_ok=True)
        run = RunReader(self.directory)
        list(run.read())
        ledger = run.totals.ledger
        defaults = {
            "experiment": self._tables,
            "rounds": len(self.lines),
            "traffic": to_json_values(ledger.summary()),
            **to_json_values(ledger.recorded()),
        }
        placeholders = summary_with(stopped=summary.get("stopped")).to_json()
        text = json.dumps(placeholders | defaults | summary)
        (self.directory / "summary.json").write_text(text, "utf-8")
