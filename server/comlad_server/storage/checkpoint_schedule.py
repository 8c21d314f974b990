"""The policy that decides when a checkpoint is due. It reads no clock; all times are in seconds.

A checkpoint is due if a finished round is unsaved, and one of these conditions holds:

- A minute has passed since the last saved round finished. A crash therefore costs at most a minute
  or one round, even if the run has been waiting for a device in the meantime.
- The number of rounds has reached the next multiple of 50, or of --checkpoint-every.

A due checkpoint is postponed while checkpoints would take more than 5% of the run's time. Only the
checkpoints that --checkpoint-every asks for are never postponed.
"""

import math

_INTERVAL_S = 60.0
_DEFAULT_ROUNDS = 50
_MAX_TIME_SHARE = 0.05


class CheckpointSchedule:
    """Schedules the checkpoints of one process of a run.

    Args:
        every: The value of --checkpoint-every, at least 1; None if the option is not set.
        start: The number of rounds that had finished before this process began.

    Attributes:
        stretched_interval_s: The longest interval between checkpoints that the 5% limit has
            required; 0 if that limit has never stretched an interval beyond a minute.
    """

    def __init__(self, every: int | None, start: int, now: float) -> None:
        self.stretched_interval_s = 0.0
        self._every = every
        self._finished_rounds = start
        self._finished_at = now  # when the latest round finished
        self._saved_rounds = start
        self._saved_until = now  # when the last saved round finished
        self._began_at = -math.inf  # when the last checkpoint began
        self._affordable_interval_s = 0.0

    def review(self, rounds: int, now: float) -> bool:
        """Note that this many rounds have finished, and return True if a checkpoint is due."""
        if rounds > self._finished_rounds:
            self._finished_rounds = rounds
            self._finished_at = now
        if rounds <= self._saved_rounds:
            return False

        every = self._every or _DEFAULT_ROUNDS
        is_due_by_rounds = rounds // every > self._saved_rounds // every
        if is_due_by_rounds and self._every is not None:
            return True

        is_due_by_time = now >= self._saved_until + _INTERVAL_S
        if now >= self._began_at + self._affordable_interval_s:
            return is_due_by_time or is_due_by_rounds
        if is_due_by_time and self._affordable_interval_s > _INTERVAL_S:
            self.stretched_interval_s = max(self.stretched_interval_s, self._affordable_interval_s)
        return False

    def attempted(self, rounds: int, *, began_at: float, now: float) -> None:
        """Note a checkpoint. One that has failed counts too, so that it is not retried at once."""
        self._saved_rounds = rounds
        self._saved_until = self._finished_at
        self._began_at = began_at
        self._affordable_interval_s = (now - began_at) / _MAX_TIME_SHARE
