import pytest
from support.notices import codes

from comlad.errors import Notice
from comlad.rounds import Devices
from comlad_server.advice._during._slow_devices import SlowDevices
from comlad_server.coordinator import Exchange
from comlad_server.events.measurements import LateReplyArrived, ReplyOverdue
from comlad_server.records import Totals


def overdue_reply(device: int, sent_at: float = 0.0) -> ReplyOverdue:
    """An exchange of round 3 with 4 MB down."""
    exchange = Exchange((device,), (device,), 3, sent_at)
    return ReplyOverdue(exchange, down_bytes=4_000_000, missed_at=sent_at + 10)


def miss(hook: SlowDevices, device: int, seconds: float | None) -> list[Notice]:
    """Let a device miss a deadline, and reply after that many seconds, or never."""
    overdue = overdue_reply(device)
    hook.note_overdue(overdue)
    if seconds is None:
        return []
    overdue.exchange.replied_at = seconds
    reply = LateReplyArrived(overdue.exchange, overdue.down_bytes, up_bytes=2_000_000)
    return hook.review_late_reply(reply)


def totals_of(*accepted: int) -> Totals:
    totals = Totals(len(accepted))
    for record, count in zip(totals.by_device, accepted, strict=True):
        record.accepted = count
        record.missing = 12 - count
    return totals


@pytest.mark.parametrize(
    ("deadline_s", "advice"),
    [(10.0, "deadline_s is 10; raise it to 31"), (None, "always_await = [")],
)
def test_states_the_measured_time_and_the_setting(deadline_s: float | None, advice: str) -> None:
    logged: list[Notice] = []
    hook = SlowDevices(Devices(2, deadline_s=deadline_s))
    logged += miss(hook, 1, 20.3)

    (warning,) = hook.warnings(totals_of(12, 0), now=100.0)

    assert codes([*logged, warning]) == ["reply-after-deadline", "devices-mostly-late"]
    for notice in (*logged, warning):
        assert all(part in notice.text for part in ("device 1", "20.3 s", "4.00 MB", advice))
    assert "0 of 12 rounds" in warning.text


def test_does_not_advise_waiting_for_a_configured_attacker() -> None:
    logged: list[Notice] = []
    hook = SlowDevices(Devices(3, deadline_s=10.0), attackers={2})
    logged += miss(hook, 1, 20.0)
    logged += miss(hook, 2, 20.0)

    warnings = hook.warnings(totals_of(12, 0, 0), now=100.0)

    assert [notice.devices for notice in (*logged, *warnings)] == [(1,), (1,)]


def test_has_one_warning_for_each_cause() -> None:
    hook = SlowDevices(Devices(6, deadline_s=10.0))
    for device, seconds in ((0, 11.0), (2, None), (3, 20.0), (4, 40.0)):
        miss(hook, device, seconds)

    warnings = hook.warnings(totals_of(11, 0, 0, 5, 2, 12), now=100.0)

    assert [(each.code, each.devices) for each in warnings] == [
        ("devices-mostly-absent", (1,)),
        ("devices-mostly-unfinished", (2,)),
        ("devices-mostly-late", (3, 4)),
    ]
    assert "at most 5 of 12" in warnings[2].text
    assert "40 s" in warnings[2].text


def test_counts_rejected_replies_among_the_rounds_of_a_device() -> None:
    totals = totals_of(12, 2)
    totals.by_device[1].rejected = 8

    (warning,) = SlowDevices(Devices(2)).warnings(totals, now=100.0)

    assert "2 of 20 rounds" in warning.text


def test_logs_late_replies_ever_more_rarely() -> None:
    logged: list[Notice] = []
    hook = SlowDevices(Devices(2, deadline_s=1.0))

    for _ in range(100):
        logged += miss(hook, 1, 2.0)

    assert len(logged) == 7


@pytest.mark.parametrize(("is_owed", "waited"), [(True, "95.0 s"), (False, "10.0 s")])
def test_states_how_long_it_waited_for_a_reply_that_never_came(is_owed: bool, waited: str) -> None:
    hook = SlowDevices(Devices(2, deadline_s=10.0))
    overdue = overdue_reply(1, sent_at=5.0)
    hook.note_overdue(overdue)
    overdue.exchange.is_owed = is_owed

    (warning,) = hook.warnings(totals_of(12, 0), now=100.0)

    assert f"after {waited}" in warning.text
