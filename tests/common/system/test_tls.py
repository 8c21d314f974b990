import re
import tracemalloc
from pathlib import Path

import pytest
from support.expected_errors import raises
from support.systems import native

from comlad.errors import ConfigError
from comlad.system.tls import (
    SERVER_IDENTITY,
    WATCHER_IDENTITY,
    PeerIdentity,
    parse_identity,
    read_keys,
)

PEM = "-----BEGIN SOMETHING-----\n"

IDENTITIES = {
    "urn:comlad:server": SERVER_IDENTITY,
    "urn:comlad:watcher": WATCHER_IDENTITY,
    "urn:comlad:devices:3": PeerIdentity.of_devices([3]),
    "urn:comlad:devices:0-4,7": PeerIdentity.of_devices([7, 4, 3, 2, 1, 0]),
}


@pytest.mark.parametrize("uri", IDENTITIES)
def test_reads_back_the_uri_of_an_identity(uri: str) -> None:
    assert parse_identity(uri) == IDENTITIES[uri]
    assert IDENTITIES[uri].uri == uri


@pytest.mark.parametrize(
    ("uri", "directory"),
    [*zip(IDENTITIES, ["server", "watcher", "device-3", "devices-0-4,7"], strict=True)],
)
def test_names_the_directory_of_a_key(uri: str, directory: str) -> None:
    assert IDENTITIES[uri].directory == directory


@pytest.mark.parametrize(
    "uri",
    [
        "",
        "urn:comlad:devices",
        "urn:comlad:devices:",
        "urn:comlad:devices:3,3",
        "urn:comlad:devices:4-2",
        "urn:comlad:devices:99999999999",
        "urn:comlad:device:3",
        "urn:comlad:server:3",
        "URN:comlad:server",
        "https://example.org/urn:comlad:server",
        "urn:comlad:" + "x" * 10**6,
    ],
)
def test_refuses_any_other_uri(uri: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_identity(uri)

    assert len(str(caught.value)) < 300


def test_sorts_the_devices_of_a_uri() -> None:
    assert parse_identity("urn:comlad:devices:7,0-4") == IDENTITIES["urn:comlad:devices:0-4,7"]


def test_takes_no_memory_for_a_billion_devices() -> None:
    tracemalloc.start()
    try:
        identity = parse_identity("urn:comlad:devices:0-999999999,2000000000")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 100_000
    assert identity.count == 10**9 + 1
    assert 999_999_999 in identity
    assert 10**9 not in identity


@pytest.mark.parametrize(
    ("identity", "text"),
    [
        (SERVER_IDENTITY, "the server"),
        (WATCHER_IDENTITY, "the watcher"),
        (PeerIdentity.of_devices([3]), "device 3"),
        (PeerIdentity.of_devices([0, 1, 4]), "devices 0-1,4"),
    ],
)
def test_names_an_identity_in_messages(identity: PeerIdentity, text: str) -> None:
    assert str(identity) == text


def test_shortens_the_name_of_many_devices() -> None:
    text = str(PeerIdentity.of_devices(range(0, 10_000, 2)))

    assert text.startswith("devices 0,2,4,")
    assert text.endswith("…")
    assert len(text) < 100


def place(directory: Path, *names: str) -> Path:
    """Make key directories whose files contain their own name."""
    for name in names:
        (directory / name).mkdir(parents=True)
        for file in ("ca.pem", "cert.pem", "key.pem"):
            (directory / name / file).write_bytes(f"{PEM}{file} of {name}".encode())
    (directory / "ca.pem").write_text(PEM)
    return directory


@pytest.mark.parametrize(
    ("identity", "name"),
    [
        (SERVER_IDENTITY, "server"),
        (WATCHER_IDENTITY, "watcher"),
        (PeerIdentity.of_devices([5]), "device-5"),
        (PeerIdentity.of_devices([1]), "devices-0-3"),
        (PeerIdentity.of_devices([1, 3]), "devices-0-3"),
        (PeerIdentity.of_devices([3, 7]), "devices-0-4,7"),
    ],
)
def test_finds_the_keys_of_an_identity(tmp_path: Path, identity: PeerIdentity, name: str) -> None:
    names = ["server", "watcher", "device-5", "device-1-copy", "devices-0-3", "devices-0-4,7"]
    keys = read_keys(place(tmp_path, *names), identity)

    assert keys.directory == tmp_path / name
    assert keys.ca.decode() == f"{PEM}ca.pem of {name}"
    assert keys.certificate.decode() == f"{PEM}cert.pem of {name}"
    assert keys.key.decode() == f"{PEM}key.pem of {name}"


@pytest.mark.parametrize("identity", [None, SERVER_IDENTITY, PeerIdentity.of_devices([3])])
def test_reads_a_directory_that_has_the_keys_itself(
    tmp_path: Path, identity: PeerIdentity | None
) -> None:
    own = place(tmp_path, "any") / "any"

    assert read_keys(own, identity).directory == own


def test_reads_the_only_devices_key_without_an_identity(tmp_path: Path) -> None:
    place(tmp_path, "server", "device-3", "watcher")

    assert read_keys(tmp_path).directory == tmp_path / "device-3"


def test_refuses_to_choose_between_devices_keys(tmp_path: Path) -> None:
    place(tmp_path, "device-3", "devices-4-5")

    with raises("missing", "--device"):
        read_keys(tmp_path)


@pytest.mark.parametrize(
    "identity", [PeerIdentity.of_devices([2]), PeerIdentity.of_devices([3, 4])]
)
def test_lists_the_keys_that_are_there(tmp_path: Path, identity: PeerIdentity) -> None:
    place(tmp_path, "device-3", "server")

    with raises("missing", "--keys") as caught:
        read_keys(tmp_path, identity)

    assert "device-3, server" in str(caught.value)


@pytest.mark.parametrize("name", ["ca.pem", "key.pem"])
def test_names_a_missing_file(tmp_path: Path, name: str) -> None:
    (place(tmp_path, "server") / "server" / name).unlink()

    with pytest.raises(ConfigError, match=re.escape(native(f"server/{name}"))):
        read_keys(tmp_path, SERVER_IDENTITY)


def test_names_a_file_that_is_not_pem(tmp_path: Path) -> None:
    (place(tmp_path, "server") / "server" / "key.pem").write_bytes(b"\xff\xff")

    with raises("unreadable", "--keys") as caught:
        read_keys(tmp_path, SERVER_IDENTITY)

    assert native("server/key.pem") in str(caught.value)


def test_names_a_missing_directory(tmp_path: Path) -> None:
    with raises("unreadable", "--keys"):
        read_keys(tmp_path / "none", SERVER_IDENTITY)


def test_repr_shows_no_key(tmp_path: Path) -> None:
    keys = read_keys(place(tmp_path, "server"), SERVER_IDENTITY)

    assert "SOMETHING" not in repr(keys)
