"""The random id that distinguishes a run from all others, even those with the same settings."""

import re

from comlad.errors import MessageError

RUN_ID_BYTES = 16
# The id of a run that has no output directory. It has the usual length, so byte counts agree.
UNRECORDED_RUN_ID = "00" * RUN_ID_BYTES


def is_run_id(value: object) -> bool:
    """Return True for 32 lowercase hexadecimal digits, which are safe to use in a file name."""
    return isinstance(value, str) and re.fullmatch("[0-9a-f]{32}", value) is not None


def check_run_id(run_id: str) -> None:
    """Raise MessageError unless the id that a server has sent is well-formed."""
    if not is_run_id(run_id):
        reason = "Welcome.run_id must consist of 32 lowercase hexadecimal digits"
        raise MessageError(reason, key="Welcome.run_id")
