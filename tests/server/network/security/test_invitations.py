"""The server binds an invitation to one machine."""

import errno
import os
import time
from pathlib import Path
from typing import Any

import pytest
from support.notices import codes, only_notice
from support.systems import native

from comlad.errors import MessageError, Status
from comlad.system.tls import PeerIdentity
from comlad_server.network.security import invitations
from comlad_server.network.security.invitations import Guest, Invitations

FIRST = Guest(
    identity=PeerIdentity.of_devices([0, 1]),
    serial_number=0xA1,
    deadline=int(time.time()) + 86400,
    secret="first-secret",
    host="192.0.2.1",
)
COPY = FIRST._replace(secret="second-secret", host="192.0.2.2")


@pytest.fixture(autouse=True)
def _own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def refusal(directory: Path, guest: Guest) -> Status | None:
    """The status with which a newly started server refuses a guest."""
    try:
        Invitations(directory).admit(guest)
    except MessageError as error:
        return error.status
    return None


def test_admits_only_the_first_machine_at_any_address(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert refusal(tmp_path, FIRST) is None

    assert refusal(tmp_path, COPY) is Status.PERMISSION_DENIED
    assert refusal(tmp_path, FIRST._replace(host="192.0.2.3")) is None
    assert refusal(tmp_path, COPY._replace(serial_number=0xA2)) is None
    warning = only_notice(caplog, "invitation-copied").text
    assert FIRST.host in warning
    assert COPY.host in warning
    assert FIRST.secret not in (tmp_path / "accepted/a1.json").read_text()


def test_a_copy_does_not_learn_the_address_of_the_first_machine(tmp_path: Path) -> None:
    server = Invitations(tmp_path)
    server.admit(FIRST)

    with pytest.raises(MessageError) as caught:
        server.admit(COPY)

    assert FIRST.host not in str(caught.value)


def test_a_key_without_a_secret_neither_joins_nor_uses_up_the_invitation(tmp_path: Path) -> None:
    bare = COPY._replace(secret="")

    assert refusal(tmp_path, bare) is Status.PERMISSION_DENIED
    assert refusal(tmp_path, FIRST) is None
    assert refusal(tmp_path, bare) is Status.PERMISSION_DENIED


def test_the_deadline_applies_only_to_an_unused_invitation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(time, "time", lambda: FIRST.deadline)
    assert refusal(tmp_path, FIRST) is None

    monkeypatch.setattr(time, "time", lambda: FIRST.deadline + 1)
    assert refusal(tmp_path, FIRST) is None
    assert refusal(tmp_path, FIRST._replace(serial_number=0xA2)) is Status.PERMISSION_DENIED
    assert codes(caplog) == ["invitation-refused"]


def test_uses_the_state_directory_if_the_keys_are_read_only(tmp_path: Path) -> None:
    obstacle = tmp_path / "accepted"
    obstacle.touch()  # unlike permissions, this also stops root
    assert refusal(tmp_path, FIRST) is None

    assert refusal(tmp_path, COPY) is Status.PERMISSION_DENIED
    obstacle.unlink()
    assert refusal(tmp_path, COPY) is Status.PERMISSION_DENIED
    assert (tmp_path / "state/comlad/accepted/a1.json").exists()


def test_admits_nobody_until_the_record_is_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        assert refusal(tmp_path, COPY) is Status.UNAVAILABLE

    assert "No space left" in only_notice(caplog, "invitation-refused").text
    assert refusal(tmp_path, FIRST) is None


def test_a_crash_while_saving_does_not_block_the_guest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crash(_: Any) -> bytes:
        raise SystemExit

    with monkeypatch.context() as patch:
        patch.setattr("msgspec.json.encode", crash)
        patch.setattr(Path, "unlink", lambda *_, **__: None)  # a killed server cleans nothing up
        with pytest.raises(SystemExit):
            refusal(tmp_path, FIRST)

    assert refusal(tmp_path, FIRST) is None


def test_a_damaged_record_does_not_reopen_the_invitation(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert refusal(tmp_path, FIRST) is None

    (tmp_path / "accepted/a1.json").write_text("")

    assert refusal(tmp_path, COPY) is Status.UNAVAILABLE
    assert native("accepted/a1.json") in only_notice(caplog, "invitation-refused").text


@pytest.mark.parametrize("has_hard_links", [True, False])
def test_two_servers_that_race_admit_the_same_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_hard_links: bool
) -> None:
    def refuse_link(*_: Path) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    if not has_hard_links:
        monkeypatch.setattr(os, "link", refuse_link)
    create_record = invitations._create_record

    def lose_the_race(*arguments: Any) -> bool:
        monkeypatch.setattr(invitations, "_create_record", create_record)
        assert refusal(tmp_path, FIRST) is None
        return create_record(*arguments)

    monkeypatch.setattr(invitations, "_create_record", lose_the_race)

    assert refusal(tmp_path, COPY) is Status.PERMISSION_DENIED
    assert [file.name for file in (tmp_path / "accepted").iterdir()] == ["a1.json"]


def test_a_copy_cannot_flood_the_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    server = Invitations(tmp_path)
    server.admit(FIRST)

    def warnings_after(hosts: list[str]) -> int:
        for host in hosts:
            with pytest.raises(MessageError):
                server.admit(COPY._replace(host=host))
        return len(codes(caplog))

    assert warnings_after([COPY.host] * 5) == 1
    assert warnings_after([f"2001:db8::{number}" for number in range(100)]) == 20
