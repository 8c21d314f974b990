"""The signals between the round loop and the tasks that serve the devices."""

import asyncio

from comlad.errors import RoundError


class RunControl:
    """Wakes or stops the round loop, and tells the streams when the rounds are over."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()
        self._stop_reason: str | None = None
        self._are_rounds_over = False

    async def wait_for_change(self, timeout_s: float | None = None) -> bool:
        """Return True after a change, or False after the timeout; raises RoundError if stopped."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        except TimeoutError:
            return False
        self._changed.clear()
        self.raise_if_stopped()
        return True

    def wake(self) -> None:
        """Announce a change: for example, a stream has joined or left, or the round may close."""
        self._changed.set()

    def stop(self, reason: str) -> None:
        """Make the current or next wait raise RoundError."""
        self._stop_reason = reason
        self._changed.set()

    @property
    def is_stopped(self) -> bool:
        return self._stop_reason is not None

    def raise_if_stopped(self) -> None:
        """Raise RoundError if `stop` has been called."""
        if self._stop_reason is not None:
            raise RoundError(self._stop_reason, code="stopped")

    def end_rounds(self) -> None:
        """Declare that no further round will close. Replies are ignored from now on."""
        self._are_rounds_over = True

    @property
    def are_rounds_over(self) -> bool:
        return self._are_rounds_over
