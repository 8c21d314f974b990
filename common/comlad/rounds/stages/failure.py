"""The reason why a device did not contribute to a round."""

from enum import StrEnum
from typing import NamedTuple


class FailureReason(StrEnum):
    """A fixed reason. It says nothing about a site's data, so it is always reported."""

    # A device reports these reasons about its script or its state.
    EXCEPTION = "exception"
    SIGNAL = "signal"
    EXITED = "exited"  # it ended without an error before the run was over
    NON_FINITE = "non-finite update"
    SKIPPED = "skipped"
    UNSAVED_STATE = "unsaved state"  # its update has counted, but a restart would lose its state

    # The server observes these reasons itself.
    DISCONNECTED = "disconnected"
    SILENT = "silent"  # it was still connected, but had stopped showing signs of life
    LATE = "late"  # it was working, but no update had arrived when the round closed
    REJECTED = "rejected"
    EXCLUDED = "excluded"
    LOST_STATE = "lost state"

    @property
    def ends_script(self) -> bool:
        """True if the device's script is no longer running."""
        return self in (FailureReason.EXCEPTION, FailureReason.SIGNAL, FailureReason.EXITED)

    @property
    def is_absence(self) -> bool:
        """True if the device was gone, so that a longer wait would not have helped."""
        return self.ends_script or self in (FailureReason.DISCONNECTED, FailureReason.SILENT)


class Failure(NamedTuple):
    """A reason, and optional details. A site sends its `text` only with --share-errors."""

    reason: FailureReason
    text: str = ""
