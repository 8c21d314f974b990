"""Describe a restart of a run: where it continues, and which finished rounds it repeats."""

from msgspec import Struct


class Restart(Struct, frozen=True, omit_defaults=True):
    """One use of --resume on an unfinished run."""

    round: int  # the round at which the run continues
    again: int  # the number of finished rounds from there on, which are repeated
    file: str | None = None  # the checkpoint's path; None if the run had not written one

    def to_table(self) -> dict[str, int]:
        """The entry of the list `resumed` in summary.json."""
        return {"round": self.round, "again": self.again}

    def repeated_rounds(self) -> str:
        """Name the repeated rounds, as in "rounds 15 to 17"; there must be at least one."""
        if self.again == 1:
            return f"round {self.round}"
        return f"rounds {self.round} to {self.round + self.again - 1}"
