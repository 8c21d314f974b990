"""The decisions to give up on a run, or on its processes."""

from dataclasses import replace
from typing import Any

import pytest

from comlad.rounds.device_settings import Devices
from comlad_deploy.hosts.supervision import DeviceExitWait, HostStatus, SetupState, Supervision
from comlad_server.records.events.base import Event
from comlad_server.records.events.startup import DatasetDownloading, DevicesAwaited, ServerListening
from comlad_server.records.events.training import RoundExtended, RoundPaused, RoundProgress


def statuses(*failed: int) -> list[HostStatus]:
    """Three hosts with two devices each."""
    hosts = []
    for name, devices in {"a": (0, 1), "b": (2, 3), "c": (4, 5)}.items():
        exited = set(devices).intersection(failed)
        failures: dict[tuple[int, ...], str] = {(device,): "crashed" for device in exited}
        hosts.append(HostStatus(name, devices, exited, failures))
    return hosts


def in_setup(states: str) -> list[HostStatus]:
    """The three hosts, with one letter for each: done, pending or failed."""
    by_letter = {"d": SetupState.DONE, "p": SetupState.PENDING, "f": SetupState.FAILED}
    return [
        replace(host, setup=by_letter[letter], setup_problem="refused")
        for host, letter in zip(statuses(), states, strict=True)
    ]


def extended(*devices: int, may_be_skipped: bool = False) -> Event:
    return RoundExtended(
        round=0,
        devices=list(devices),
        reason="too few",
        extensions_left=1,
        may_be_skipped=may_be_skipped,
    )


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
    assert supervision.start_problems(statuses(0, 4), now=13) == dict.fromkeys("ac", '"crashed"')


def test_only_the_failure_of_all_devices_prevents_a_resume() -> None:
    supervision = Supervision(Devices(count=6, tolerate=2), is_resumed=True)

    for now in (0, 10):
        assert supervision.start_problems(statuses(0, 1, 2, 3, 4), now) == {}
    supervision.start_problems(statuses(*range(6)), now=20)
    assert list(supervision.start_problems(statuses(*range(6)), now=23)) == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("states", "settings", "is_resumed", "outcome"),
    [
        ("ddd", {}, False, "starts"),
        ("ddp", {}, False, "waits"),  # a first start needs all devices
        ("dpf", {}, False, "fails"),
        ("ddp", {"quorum": 4}, False, "starts"),
        ("ddf", {"quorum": 4}, False, "starts"),
        ("ddf", {"quorum": 5}, False, "fails"),
        ("dpf", {"quorum": 4}, False, "waits"),
        ("ddf", {"quorum": 4, "always_await": (5,), "too_few": "wait"}, False, "fails"),
        ("dpp", {}, True, "starts"),  # the server then waits for the devices that it needs
        ("ddf", {}, True, "starts"),
        ("dff", {}, True, "fails"),  # f = 1 requires three devices
        ("dff", {"tolerate": 0}, True, "starts"),
        ("dff", {"quorum": 2}, True, "starts"),
        ("ddf", {"quorum": 5}, True, "fails"),
        ("ddf", {"quorum": 6, "too_few": "wait"}, True, "starts"),  # it waits for host c
    ],
)
def test_only_hosts_that_the_server_needs_affect_the_start(
    states: str, settings: dict[str, Any], is_resumed: bool, outcome: str
) -> None:
    devices = replace(Devices(count=6, tolerate=1), **settings)
    supervision = Supervision(devices, is_resumed=is_resumed)
    hosts = in_setup(states)

    supervision.start_problems(hosts, now=0)

    assert supervision.may_start_server(hosts, now=0) == (outcome == "starts")
    assert bool(supervision.start_problems(hosts, now=1e9)) == (outcome == "fails")


@pytest.mark.parametrize(
    ("setups", "keys", "starts"),
    [
        ("ddp", {"tolerate": 2}, True),  # each host has two devices
        ("ddp", {"tolerate": 1}, False),
        ("ddp", {"tolerate": 2, "always_await": (5,)}, False),
        ("ddp", {"tolerate": 2, "too_few": "wait"}, False),
        ("ddp", {"tolerate": 2, "quorum": 6}, False),
        ("ddf", {"tolerate": 2}, False),
    ],
)
def test_leaves_a_slow_host_with_at_most_f_devices_to_the_server(
    setups: str, keys: dict[str, Any], starts: bool
) -> None:
    supervision = Supervision(Devices(count=6, **keys))
    hosts = in_setup(setups)

    assert not supervision.may_start_server(hosts, now=0)
    assert not supervision.may_start_server(hosts, now=119)
    assert supervision.may_start_server(hosts, now=120) == starts


def test_a_pending_host_delays_an_error_by_at_most_ten_seconds() -> None:
    supervision = Supervision(Devices(count=6))

    assert supervision.start_problems(in_setup("dpf"), now=0) == {}
    assert supervision.start_problems(in_setup("dpf"), now=9) == {}
    assert supervision.start_problems(in_setup("dpf"), now=10) == {"c": "refused"}


def test_a_crash_does_not_prevent_a_start_that_the_quorum_allows() -> None:
    supervision = after(quorum=5)

    for now in (0, 10):
        assert supervision.start_problems(statuses(0), now) == {}


def test_the_time_to_connect_begins_after_the_setup() -> None:
    supervision = after(DevicesAwaited(devices=[4, 5]), quorum=4)

    assert supervision.start_problems(in_setup("ddp"), now=1000) == {}
    assert supervision.start_problems(in_setup("ddd"), now=1599) == {}
    assert list(supervision.start_problems(in_setup("ddd"), now=1600)) == ["c"]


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
        (extended(0, 1), (0, 1), {}, "a"),  # f = 2 requires five devices
        (extended(0, 1, may_be_skipped=True), (0, 1), {}, ""),  # as when a script has declined
        (paused(0), (0, 4), {"too_few": "wait", "always_await": (0,)}, "a"),
        (RoundProgress(0), (4,), {"quorum": 6}, "c"),  # the server need not notice first
        (RoundProgress(0), (4,), {"quorum": 5}, ""),
    ],
)
def test_reports_of_failures_end_only_a_run_that_cannot_continue(
    event: Event, failed: tuple[int, ...], settings: dict[str, Any], hosts: str
) -> None:
    supervision = after(event, **settings)

    assert "".join(supervision.hopeless_wait(statuses(*failed), has_rounds_left=True)) == hosts


def test_a_finished_round_ends_the_wait_for_its_devices() -> None:
    supervision = after(paused(0), RoundProgress(0))

    assert supervision.hopeless_wait(statuses(0), has_rounds_left=True) == {}


def test_the_final_model_needs_no_quorum() -> None:
    supervision = after(RoundProgress(0), quorum=6)

    assert supervision.hopeless_wait(statuses(0), has_rounds_left=False) == {}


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
