"""Warn about devices whose updates rarely reach the model, and name the setting to change."""

import math
from collections import Counter
from collections.abc import Set

from comlad.errors import Notice
from comlad.rounds import Devices
from comlad.wire import readable_bytes
from comlad_server.coordinator import outputs
from comlad_server.events import format_devices
from comlad_server.events.measurements import LateReplyArrived, ReplyOverdue
from comlad_server.records import Totals

# The suggested deadline, as a multiple of the measured time.
_DEADLINE_FACTOR = 1.5


class SlowDevices:
    """Measures the time that devices need for the rounds whose deadline they miss.

    It gives no advice on waiting longer for `attackers`, which the experiment has configured.
    """

    def __init__(self, devices: Devices, attackers: Set[int] = frozenset()) -> None:
        self._attackers = attackers
        self._deadline_s = devices.deadline_s
        # Each device's latest exchange (a round and its reply) that missed the deadline.
        self._overdue: dict[int, ReplyOverdue] = {}
        # Each device's latest exchange that missed the deadline, but did end with a reply.
        self._answered_late: dict[int, LateReplyArrived] = {}
        self._has_budget = devices.wait_budget is not None
        self._late_reply_counts: Counter[int] = Counter()  # by the first device of a process

    def note_overdue(self, reply: ReplyOverdue) -> None:
        """Record that an exchange has missed its deadline."""
        process = reply.exchange.process
        self._overdue.update(dict.fromkeys(process, reply))

    def review_late_reply(self, reply: LateReplyArrived) -> list[Notice]:
        """Warn about a process's first late reply, and then the second, fourth, eighth and so on.

        Warns:
            reply-after-deadline: A device replied after its round had closed, so its update was not
                used.
                Fix: Set `devices.deadline_s` to the suggested value, or compress the messages.
        """
        process = reply.exchange.process
        first_device = process[0]
        overdue = self._overdue.get(first_device)
        has_missed_deadline = overdue is not None and overdue.exchange is reply.exchange
        if not has_missed_deadline or self._attackers >= set(process):
            return []

        self._answered_late.update(dict.fromkeys(process, reply))
        self._late_reply_counts[first_device] += 1
        if not _is_power_of_two(self._late_reply_counts[first_device]):
            return []
        subject = f"{format_devices(process)} replied after the deadline"
        text = f"{subject}: {self._deadline_advice(reply)}"
        return [Notice("reply-after-deadline", text, devices=tuple(process))]

    def describe_delay(self, delayed: outputs.Delayed, *, were_lost: bool) -> Notice:
        """Name the devices that make the run slow, and the setting that limits their effect.

        Args:
            were_lost: All of them have been disconnected or silent, so they may not be slow.

        Warns:
            devices-delay-run: Waiting for a few slow devices has at least doubled the duration of
                the run.
                Fix: Set or lower `devices.wait_budget`, which leaves the slowest devices out of
                most rounds.
        """
        problem = (
            f"rounds have waited {delayed.seconds:,.0f} s for {format_devices(delayed.devices)}, "
            f"while the other devices needed {delayed.others_s:,.1f} s"
        )
        if were_lost:
            advice = f"the server lost contact with {format_devices(delayed.devices)} at least once"
        elif self._has_budget:
            advice = "[devices] wait_budget limits this delay"
        else:
            advice = (
                "to limit the delay, set [devices] wait_budget = 1, "
                "which leaves the slowest devices out of most rounds"
            )
        return Notice("devices-delay-run", f"{problem}; {advice}", devices=tuple(delayed.devices))

    def summarize_delay(self, delayed: outputs.Delayed, totals: Totals) -> Notice:
        """Describe the delay of a whole run, which an outage of its devices may have caused."""
        were_lost = all(totals.by_device[device].sums.absent for device in delayed.devices)
        return self.describe_delay(delayed, were_lost=were_lost)

    def warnings(self, totals: Totals, now: float) -> list[Notice]:
        """Explain why devices were missing in most of their rounds, with one line per cause.

        Warns:
            devices-mostly-absent: Devices sent no update in most of their rounds.
                Fix: Check their logs.
            devices-mostly-unfinished: Devices missed most rounds, and their overdue replies never
                arrived.
                Fix: Check the devices and their links, or raise `devices.deadline_s`.
            devices-mostly-late: Devices missed most rounds, because their replies arrived after the
                deadline.
                Fix: Set `devices.deadline_s` to the suggested value, or compress the messages.
        """
        slow = []
        unfinished = []
        absent = []
        for device in totals.rarely_counted(self._attackers):
            record = totals.by_device[device]
            if record.is_mostly_absent:
                absent.append(device)
            elif record.sums.late_replies:
                continue  # the run's summary covers the devices that miss the grace period
            elif device in self._answered_late:
                slow.append(device)
            elif device in self._overdue:
                unfinished.append(device)
            else:
                absent.append(device)

        lines = []
        if absent:
            cause = "no valid update arrived in the other rounds; check the device log"
            lines.append(
                Notice(
                    "devices-mostly-absent",
                    f"{_describe_share(absent, totals)}: {cause}",
                    devices=tuple(absent),
                )
            )
        if unfinished:
            cause = self._unfinished_advice([self._overdue[device] for device in unfinished], now)
            lines.append(
                Notice(
                    "devices-mostly-unfinished",
                    f"{_describe_share(unfinished, totals)}: {cause}",
                    devices=tuple(unfinished),
                )
            )
        if slow:
            replies = [self._answered_late[device] for device in slow]
            slowest = max(replies, key=lambda reply: reply.exchange.seconds)
            lines.append(
                Notice(
                    "devices-mostly-late",
                    f"{_describe_share(slow, totals)}: {self._deadline_advice(slowest)}",
                    devices=tuple(slow),
                )
            )
        return lines

    def _unfinished_advice(self, overdue: list[ReplyOverdue], now: float) -> str:
        waits_s = []
        for reply in overdue:
            exchange = reply.exchange
            # An abandoned reply was awaited only until the deadline.
            awaited_until = now if exchange.is_owed else reply.missed_at
            waits_s.append(awaited_until - exchange.sent_at)
        size = readable_bytes(max(reply.down_bytes for reply in overdue))

        if self._deadline_s is None:
            remedy = "check the device and its link, or list it in [devices] always_await"
        else:
            remedy = f"raise [devices] deadline_s from {self._deadline_s:g}, or remove it"
        return f"a round ({size} down) still had no reply after {max(waits_s):,.1f} s; {remedy}"

    def _deadline_advice(self, reply: LateReplyArrived) -> str:
        exchange = reply.exchange
        down = readable_bytes(reply.down_bytes)
        up = readable_bytes(reply.up_bytes)
        measured = f"round {exchange.round} took {exchange.seconds:.3g} s ({down} down, {up} up)"
        if self._deadline_s is None:
            return (
                f"{measured}, with no sign of life for a minute; to wait that long, "
                f"set [devices] always_await = {list(exchange.devices)}"
            )
        suggested_s = _round_up(_DEADLINE_FACTOR * max(exchange.seconds, self._deadline_s))
        return (
            f"{measured}, but [devices] deadline_s is {self._deadline_s:g}; "
            f"raise it to {suggested_s:g}, remove it to wait for slow devices, "
            "or compress the messages"
        )


def _is_power_of_two(number: int) -> bool:
    return number.bit_count() == 1


def _describe_share(devices: list[int], totals: Totals) -> str:
    """Describe how rarely the most successful of these devices contributed."""
    best = max(devices, key=lambda device: totals.by_device[device].accepted)
    record = totals.by_device[best]
    accepted = record.accepted

    bound = "at most " if accepted and len(devices) > 1 else ""
    rounds = accepted + record.missing + record.rejected
    return f"{format_devices(devices)} contributed to {bound}{accepted} of {rounds} rounds"


def _round_up(seconds: float) -> float:
    """Round up to two significant digits."""
    unit = 10.0 ** (math.floor(math.log10(seconds)) - 1)
    return math.ceil(seconds / unit) * unit
