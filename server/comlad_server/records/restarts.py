"""Describe a restart of a run: where it continues, and which finished rounds it repeats."""

import logging
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from comlad.errors import Notice, log_notice

logger = logging.getLogger("comlad_server")


class Restart(Struct, frozen=True, omit_defaults=True):
    """One use of --resume on an unfinished run."""

    round: int  # the round at which the run continues
    again: int  # the number of finished rounds from there on, which are repeated
    file: str | None = None  # the checkpoint's path; None if the run had not written one

    @classmethod
    def from_event(cls, event: Mapping[str, Any]) -> "Restart":
        """Read the result of `event` or `to_table`."""
        return cls(event["round"], event["again"], event.get("file"))

    def to_table(self) -> dict[str, int]:
        """The entry of the list `resumed` in summary.json."""
        return {"round": self.round, "again": self.again}

    def event(self) -> dict[str, Any]:
        return {"event": "resumed", **self.to_table(), "file": self.file}

    def log(self) -> None:
        """Log the restart, as a warning if it repeats rounds."""
        if self.file is None:
            text = "there is no checkpoint yet, so the run starts again at round 0"
        else:
            text = f"resuming at round {self.round} from {self.file}"
        if self.again:
            text += f"; repeating {self.repeated_rounds()}, whose earlier results are discarded"
            log_notice(logger, Notice("rounds-repeated", text), extra=self.event())
        else:
            logger.info("%s", text, extra=self.event())

    def repeated_rounds(self) -> str:
        """Name the repeated rounds, as in "rounds 15 to 17"; there must be at least one."""
        if self.again == 1:
            return f"round {self.round}"
        return f"rounds {self.round} to {self.round + self.again - 1}"
