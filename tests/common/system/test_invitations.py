"""The invitation file: it survives mail programs, and its reader trusts nothing."""

import quopri
import shutil
import textwrap
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from support.expected_errors import raises

from comlad.errors import ConfigError
from comlad.system.invitations import Invitation, format_invitation, read_invitation
from comlad.system.tls import PeerIdentity, read_keys
from comlad_deploy.keys.invitations import invite

MANGLINGS: dict[str, Callable[[str], bytes]] = {
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "one line": lambda text: text.replace("\n", " ").encode(),
    "wrapped": lambda text: textwrap.fill(text, 20).encode(),  # even the marker lines are split
    "quoted": lambda text: f"Hi!\n{textwrap.indent(text, '> > ')}\n-- \nAda".encode(),
    "quoted twice": lambda text: (text + textwrap.indent(text, "> ")).encode(),
    "typographic": lambda text: text.replace("--", "\u2014").replace(" ", "\u00a0").encode(),
    "soft breaks": lambda text: quopri.encodestring(text.replace("\n", " ").encode()),
    "utf-16": lambda text: text.encode("utf-16"),  # as Windows PowerShell writes files
}


@pytest.fixture(scope="module")
def issued(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return invite(tmp_path_factory.mktemp("run") / "keys", "0-6", "server.example.org:5757").file


@pytest.fixture
def file(issued: Path, tmp_path: Path) -> Path:
    return Path(shutil.copy(issued, tmp_path))


@pytest.mark.parametrize("mangling", MANGLINGS)
def test_survives_mail_programs(file: Path, mangling: str) -> None:
    original = read_invitation(file)

    file.write_bytes(MANGLINGS[mangling](file.read_text()))

    assert read_invitation(file) == original
    assert original.server == "server.example.org:5757"
    assert original.identity == PeerIdentity.of_devices(range(7))


def test_refuses_a_file_that_lacks_any_line_of_its_block(file: Path) -> None:
    lines = file.read_text().splitlines()
    begin = lines.index("-----BEGIN COMLAD INVITATION-----")

    for missing in range(begin, len(lines)):
        file.write_text("\n".join(lines[:missing] + lines[missing + 1 :]))
        with pytest.raises(ConfigError, match="is not a complete, undamaged invitation"):
            read_invitation(file)


def test_refuses_a_change_to_the_address(file: Path) -> None:
    note, marker, block = file.read_text().partition("INVITATION-----\n")
    # Characters 12 to 15 encode the second to fourth letter of the host name.
    file.write_text(note + marker + block[:12] + "YWFh" + block[16:])

    with pytest.raises(ConfigError, match="is not a complete, undamaged invitation"):
        read_invitation(file)


def test_does_not_choose_between_two_invitations(file: Path) -> None:
    newer = invite(file.parent / "keys", "0-6", "server.example.org:5757").file
    file.write_text(newer.read_text() + file.read_text())

    with raises("conflict", "--invitation"):
        read_invitation(file)


def assert_refused(file: Path, forged: Invitation) -> None:
    file.write_text(format_invitation(forged))
    with pytest.raises(ConfigError, match="invitation from comlad keys --invite"):
        read_invitation(file)


@pytest.mark.parametrize(
    "server",
    ["", "host", "unix:/run/socket:1", "host --code .:1", "\x1b[2Jhost:1", "a@b:1", "host:1\0more"],
)
def test_refuses_an_address_that_is_anything_but_host_and_port(file: Path, server: str) -> None:
    assert_refused(file, replace(read_invitation(file), server=server))


def test_refuses_parts_that_do_not_belong_together(file: Path, keys: Path) -> None:
    invitation = read_invitation(file)
    other = read_keys(keys / "device-0")

    assert_refused(file, replace(invitation, key=other.key))
    assert_refused(file, replace(invitation, ca=other.ca))
    assert_refused(file, replace(invitation, key=b"text"))
    # These parts match, but the server would not bind an ordinary key to one machine.
    assert_refused(file, Invitation(invitation.server, other.ca, other.certificate, other.key))
