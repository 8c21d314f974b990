"""The state of one host's device processes, and the policy for restarting them. No I/O."""

from collections import Counter
from collections.abc import Iterable

Process = tuple[int, ...]  # a process is identified by its device IDs

# The pause before each restart of a process. It lets the host free memory or a GPU.
_RESTART_DELAYS_S = (0.5, 1.0, 2.0)


class HostProcesses:
    """Follows the exits that a host reports. A process is in at most one of the attributes.

    Attributes:
        finished: The processes that have completed the run.
        banned: The processes whose devices have been excluded by audits.
        failures: The reason for each process that has failed on the current connection, and has
            not been restarted.
    """

    def __init__(self, processes: Iterable[Process]) -> None:
        self.finished: set[Process] = set()
        self.banned: set[Process] = set()
        self.failures: dict[Process, str] = {}
        self._all = list(processes)
        self._restart_counts: Counter[Process] = Counter()  # over all connections

    @property
    def unfinished(self) -> list[Process]:
        """The processes that a new connection would start."""
        ended = self.finished | self.banned
        return [process for process in self._all if process not in ended]

    @property
    def running(self) -> list[Process]:
        """The processes that have not exited, if the host has started them."""
        return [process for process in self.unfinished if process not in self.failures]

    def restart(self, process: Process) -> float | None:
        """Count a failed process as running again, unless it has used up its restarts.

        Returns:
            The seconds to wait before the restart, or None if the process stays down.
        """
        count = self._restart_counts[process]
        if count == len(_RESTART_DELAYS_S):
            return None
        self._restart_counts[process] += 1
        del self.failures[process]
        return _RESTART_DELAYS_S[count]
