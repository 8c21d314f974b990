"""Agree on the first failure among the ranks of a device, even while some of them are blocked.

When one rank fails, the others are usually in a collective of the training loop. They then fail
with an unrelated error, or their launcher kills them. The failing rank therefore writes its reason
to the key-value store, where a thread of every rank finds it.
"""

import atexit
import json
import time
from collections.abc import Callable
from contextlib import suppress
from threading import Event, Thread
from typing import Any, NamedTuple

from comlad_device.script.ranks.roll_call import RankStore

_POLL_S = 0.25
# The time for which a failing rank stays alive, so that the other ranks can learn the reason.
_NOTICE_S = 5.0


class RankFailure(NamedTuple):
    """A rank that has left the run.

    Attributes:
        fields: The fields of its "error" message to the device; None if the run was over.
    """

    rank: int
    reason: str
    fields: dict[str, Any] | None

    @property
    def message(self) -> str:
        return f"rank {self.rank} has failed: {self.reason}"


class FailureWatch:
    """Watches the store for the device's first failure.

    Args:
        ranks: A store that no other `FailureWatch` has used.
        on_failure: Called once with the first failure, possibly in a different thread.
    """

    def __init__(self, ranks: RankStore, on_failure: Callable[[RankFailure], None]) -> None:
        self._ranks = ranks
        self._on_failure = on_failure
        self._first: RankFailure | None = None
        self._stopped = Event()
        self._thread = Thread(target=self._watch, daemon=True)
        self._thread.start()
        # A thread that is inside PyTorch when the interpreter exits aborts the process.
        atexit.register(self.stop)

    def fail(self, own: RankFailure) -> RankFailure:
        """Publish this rank's failure, and return the first failure of any rank."""
        self.stop()
        first = own
        with suppress(RuntimeError):  # the process that hosts the store may have exited
            first = _decode(self._ranks.store.compare_set("failure", "", json.dumps(own)))
        if self._first is None:
            self._notice(first)
        assert self._first is not None

        self._wait_until_noticed()
        return self._first

    def stop(self) -> None:
        atexit.unregister(self.stop)
        self._stopped.set()
        self._thread.join(_NOTICE_S)

    def _watch(self) -> None:
        store = self._ranks.store
        with suppress(RuntimeError):
            while self._first is None and not self._stopped.wait(_POLL_S):
                if store.check(["failure"]):
                    self._notice(_decode(store.get("failure")))

    def _notice(self, failure: RankFailure) -> None:
        self._first = failure
        self._on_failure(failure)
        with suppress(RuntimeError):
            self._ranks.store.add("noticed", 1)

    def _wait_until_noticed(self) -> None:
        deadline = time.monotonic() + _NOTICE_S
        with suppress(RuntimeError):
            while self._ranks.store.add("noticed", 0) < self._ranks.size:
                if time.monotonic() > deadline:
                    return
                time.sleep(_POLL_S / 10)


def _decode(data: bytes) -> RankFailure:
    return RankFailure(*json.loads(data))
