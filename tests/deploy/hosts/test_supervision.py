"""The decisions to give up on a run, or on its processes."""

from typing import Any

import pytest

from comlad.rounds import Devices
from comlad_deploy.hosts._supervision import DeviceExitWait, HostStatus, Supervision
from comlad_server.events import Event
from comlad_server.events.startup import DatasetDownloading, DevicesAwaited, ServerListening
from comlad_server.events.training import RoundExtended, RoundPaused, RoundProgress


def statuses(*failed: int) -> list[HostStatus]:
    """Three hosts with two devices each."""
    hosts = []
    for name, devices in {"a": (0, 1), "b": (2, 3), "c": (4, 5)}.items():
        exited = set(devices).intersection(failed)
        failures: dict[tuple[int, ...], str] = {(device,): "crashed" for device in exited}
        hosts.append(HostStatus(name, devices, exited, failures))
    return hosts


def extended(*devices: int) -> Event:
    return RoundExtended(round=0, devices=list(devices), reason="too few", left=1)


def paused(*devices: int) -> Event:
    return RoundPaused(round=0, devices=list(devices), reason="too few", seconds=1)


def after(*events: Event, **settings: Any) -> Supervision:
    supervision = Supervision(Devices(count=6, tolerate=2, **settings))
    for now, event in enumerate([ServerListening(address="host:1"), *events]):
        supervision.observe(event, now)
    return supervision


def test_collects_the_failures_of_three_seconds_before_the_start() -> None:
    supervision = after()

    assert supervision.start_problems(statuses(0), now=10) == {}
    assert supervision.start_problems(statuses(0, 4), now=13) == {"a": "crashed", "c": "crashed"}


def test_only_the_failure_of_all_devices_prevents_a_resume() -> None:
    supervision = Supervision(Devices(count=6, tolerate=2), is_resumed=True)

    for now in (0, 10):
        assert supervision.start_problems(statuses(0, 1, 2, 3, 4), now) == {}
    supervision.start_problems(statuses(*range(6)), now=20)
    assert list(supervision.start_problems(statuses(*range(6)), now=23)) == ["a", "b", "c"]


def test_waits_ten_minutes_for_devices_to_connect() -> None:
    supervision = after(DevicesAwaited(devices=[3]))

    assert supervision.start_problems(statuses(), now=599) == {}
    assert list(supervision.start_problems(statuses(), now=600)) == ["b"]


def test_only_the_progress_of_a_download_extends_the_wait() -> None:
    download = DatasetDownloading(devices=[3], mb=1.0, of_mb=2.0)
    supervision = after(download, download, DevicesAwaited(devices=[3]))

    assert supervision.start_problems(statuses(), now=600) == {}
    assert supervision.start_problems(statuses(), now=601)  # 600 s after the first event


def test_waits_without_limit_if_the_experiment_says_so() -> None:
    supervision = after(DevicesAwaited(devices=[3]), too_few="wait", quorum=6)

    assert supervision.start_problems(statuses(), now=1e9) == {}


@pytest.mark.parametrize(
    ("event", "failed", "settings", "hosts"),
    [
        (RoundProgress(0), (0, 1, 2, 3, 4), {}, ""),  # the server is content
        (RoundProgress(0), (0, 1, 2, 3, 4, 5), {}, "abc"),
        (extended(0, 1, 2), (0, 1, 2), {}, "ab"),
        (extended(0, 1, 2), (0, 1), {}, ""),  # device 2 may return
        (extended(0, 1), (0, 1), {}, ""),  # if a script declines, the round is skipped
        (extended(0, 1, 2), (0, 1, 2), {"per_round": 5}, ""),  # it is skipped in the end
        (paused(0), (0, 4), {"too_few": "wait", "quorum": 6}, "a"),
    ],
)
def test_reports_of_failures_end_only_a_run_that_cannot_continue(
    event: Event, failed: tuple[int, ...], settings: dict[str, Any], hosts: str
) -> None:
    supervision = after(event, **settings)

    assert "".join(supervision.hopeless_wait(statuses(*failed))) == hosts


def test_a_finished_round_ends_the_wait_for_its_devices() -> None:
    supervision = after(paused(0), RoundProgress(0))

    assert supervision.hopeless_wait(statuses(0)) == {}


@pytest.mark.parametrize(
    ("saving", "settings", "seconds"),
    [
        (set(), {}, 3),
        ({0, 1}, {}, 30),  # these may be the f Byzantine devices
        ({0, 1, 2}, {}, 600),
        ({0}, {"always_await": (1,)}, 30),
    ],
)
def test_the_wait_after_the_run_has_a_limit(
    saving: set[int], settings: dict[str, Any], seconds: float
) -> None:
    wait = DeviceExitWait(Devices(count=6, tolerate=2, **settings), now=0)
    running = {0, 1, 2}

    assert not wait.is_over(running, saving, now=0)
    assert not wait.is_over(running, saving, now=seconds - 1)
    assert wait.is_over(running, saving, now=seconds)


def test_an_awaited_script_may_save_its_model_without_a_time_limit() -> None:
    wait = DeviceExitWait(Devices(count=6, tolerate=2, always_await=(0,)), now=0)

    assert not wait.is_over(running={0, 1}, saving={0, 1}, now=1e9)
    assert wait.is_over(running={1}, saving={0, 1}, now=1e9)
