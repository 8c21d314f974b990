"""Connection attempts: start order, backoff and logging."""

import asyncio
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest
from support.clients import new_client
from support.cluster import PATIENCE_S, SMALL, free_address, wait_until
from support.loopback import loopback_server
from support.scripts.stranger import Stranger
from support.viewing import watch

from comlad_cli.commands.watch import WatchError
from comlad_deploy.keys.authority import make_keys
from comlad_device.connection import reconnect
from comlad_device.connection.diagnosis import Cause, ConnectionFailure
from comlad_device.connection.reconnect import Connector, NoServerError, ServerRefusedError

pytestmark = pytest.mark.central


def test_keys_that_do_not_fit_give_one_message_in_either_order(
    tmp_path: Path, keys: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    make_keys(others := tmp_path / "others", 1)
    address = free_address()

    def run_device() -> str:
        client = new_client(address, (0,), keys=others / "device-0", connect_timeout_s=PATIENCE_S)
        with pytest.raises(ServerRefusedError, match="different CA") as caught:
            asyncio.run(client.run())
        return str(caught.value)

    with ThreadPoolExecutor() as threads:
        early = threads.submit(run_device)
        watcher = threads.submit(watch, address, others)
        wait_until(lambda: caplog.text.count("yet: connection refused") == 2, "their lines")
        assert caplog.text.count("WARNING") == 1  # the watcher does not expect to start first
        with loopback_server(SMALL, tmp_path, listen=address, keys=keys):
            assert early.result(PATIENCE_S) == run_device()
            with pytest.raises(WatchError, match="different CA"):
                watcher.result(PATIENCE_S)


@pytest.mark.long
def test_a_device_outlasts_a_server_with_other_keys_and_the_loss_of_its_own(
    tmp_path: Path, keys: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconnect, "_LONGEST_PAUSE_S", 0.1)
    make_keys(others := tmp_path / "others", 4)
    own = Path(shutil.copytree(keys / "device-0", tmp_path / "own"))
    address = free_address()

    with ThreadPoolExecutor() as threads:
        with loopback_server(SMALL, tmp_path, listen=address, keys=keys) as server:
            device = threads.submit(
                asyncio.run, new_client(address, keys=own, connect_timeout_s=PATIENCE_S).run()
            )
            wait_until(lambda: server.count("ready") > 0, "the device")
            server.stop()
        for directory, line in ((None, "does not use TLS"), (others, "different CA")):
            with loopback_server(SMALL, tmp_path, listen=address, keys=directory) as server:
                logged(caplog, line)
                server.stop()
        shutil.rmtree(own)
        logged(caplog, str(own))
        shutil.copytree(others / "device-0", own)
        alone = SMALL | {"devices": {"count": 1}}
        with loopback_server(alone, tmp_path, listen=address, keys=others) as server:
            assert device.result(PATIENCE_S) == server.finish()["rounds"] == 10


def logged(caplog: pytest.LogCaptureFixture, text: str) -> None:
    wait_until(lambda: text in caplog.text, text)


def test_a_device_waits_until_an_older_stream_with_its_id_has_ended(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with loopback_server(SMALL, tmp_path) as server:
        with Stranger(server.address, [2]):
            with pytest.raises(NoServerError):
                asyncio.run(new_client(server.address, (2,), connect_timeout_s=0.3).run())
            caplog.clear()
            device = server.connect(range(4))
            logged(caplog, "yet: device 2 ")

        assert device.result(PATIENCE_S) == server.finish()["rounds"]


def test_logs_a_new_failure_at_once_and_the_same_each_minute(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    connector = Connector("localhost:1")
    monkeypatch.setattr(reconnect, "monotonic", count().__next__)

    for second in range(130):
        connector.failed(f"at {second}", kind="other" if second == 5 else "usual")

    assert caplog.messages == [
        f"not admitted at localhost:1 yet: {reason}; trying again"
        for reason in ("at 0", "at 5", "at 60", "at 120")
    ]


@pytest.mark.parametrize(
    ("cause", "was_admitted", "waited_s", "level"),
    [
        (Cause.ABSENT, False, 119, "INFO"),
        (Cause.ABSENT, False, 120, "WARNING"),
        (Cause.ABSENT, True, 0, "WARNING"),
        (Cause.NAME, False, 0, "INFO"),
        (Cause.ROUTE, False, 0, "WARNING"),  # waiting does not help against a proxy's refusal
    ],
)
def test_an_absent_server_is_no_warning_only_while_it_may_be_starting(
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    *,
    cause: Cause,
    was_admitted: bool,
    waited_s: int,
    level: str,
) -> None:
    caplog.set_level("INFO")
    monkeypatch.setattr(reconnect, "monotonic", lambda: 0)
    connector = Connector("localhost:1")
    if was_admitted:
        connector.admitted()
    monkeypatch.setattr(reconnect, "monotonic", lambda: waited_s)

    connector._record(ConnectionFailure(cause, "the reason"))

    assert [record.levelname for record in caplog.records] == [level]


@pytest.mark.parametrize(
    ("lasted_s", "first"), [(0, 4.0), (60, 0.2)], ids=["lost at once", "lost later"]
)
def test_pauses_grow_until_a_connection_lasts_but_are_short_while_nothing_listens(
    monkeypatch: pytest.MonkeyPatch, lasted_s: int, first: float
) -> None:
    pauses = []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 5:
            raise InterruptedError

    async def connect() -> None:
        async with connector.connected():
            pass

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(random, "uniform", min)
    monkeypatch.setattr(reconnect, "monotonic", count(0, lasted_s).__next__)
    connector = Connector("127.0.0.1:1")
    for _ in range(8):
        connector.admitted()
        connector.failed("reset")
    with pytest.raises(InterruptedError):
        asyncio.run(connect())

    assert (pauses[0], pauses[-1]) == (first, 0.5)
