"""Decide the purpose of each Round message. Both engines use these rules.

A downlink is *incremental* if it sends changes to a model or to buffers that the device has. The
first download may then cost much more, or much less, than a round does. Otherwise every round sends
the whole model, including the first round.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

from comlad_server.ledger.accounts import Purpose


class RoundMessage(Protocol):
    """The facts of a `Broadcast` that decide the purpose."""

    plan_id: int

    @property
    def is_incremental(self) -> bool:
        """True if the device's later rounds may send only changes."""

    def follows(self, model_id: int | None) -> bool:
        """Return True if a device with this model has missed no round."""


class DownloadPurposes:
    """Follows the downloads of all devices.

    Args:
        with_model: The devices that were sent a model before the server restarted.
    """

    def __init__(self, with_model: Iterable[int] = ()) -> None:
        # The plan of each device's last download; None if it preceded the restart.
        self._last_plans: dict[int, int | None] = dict.fromkeys(with_model)
        self._rejoined = set(self._last_plans)  # since their last download

    def joined(self, devices: Iterable[int]) -> None:
        """Note that these devices have a new stream."""
        self._rejoined.update(devices)

    def begin(self, devices: Sequence[int], message: RoundMessage, base_id: int | None) -> Purpose:
        """Note that a process with the model `base_id` is sent a round, and return the purpose."""
        last_plans = []
        for device in devices:
            if device in self._last_plans:
                last_plans.append(self._last_plans[device])
            self._last_plans[device] = message.plan_id

        has_rejoined = not self._rejoined.isdisjoint(devices)
        self._rejoined.difference_update(devices)

        if message.plan_id in last_plans:
            return Purpose.RECOVERY
        if not message.is_incremental:
            return Purpose.ROUNDS
        if not last_plans:
            return Purpose.SETUP
        if has_rejoined and not message.follows(base_id):
            return Purpose.RECOVERY
        return Purpose.ROUNDS
