"""`comlad keys --init`, `--request`, `--sign`, `--install` and `--list`."""

import json
import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from support.expected_errors import raises
from support.long_cases import long_except
from support.paths import ROOT
from support.systems import has_mode, needs_posix

from comlad.errors import ErrorCode, MessageError
from comlad.system.tls import (
    SERVER_IDENTITY,
    SERVER_NAME,
    WATCHER_IDENTITY,
    PeerIdentity,
    read_keys,
)
from comlad_cli.main import main
from comlad_deploy.keys.authority import make_keys
from comlad_deploy.keys.certificates import (
    issue_certificate,
    load_authority,
    load_certificate,
    to_pem,
)
from comlad_deploy.keys.command import manage_keys
from comlad_server.network.security.admission import Peers
from comlad_server.network.security.key_files import check_keys, read_revocation_list

pytestmark = pytest.mark.central

CURVE = "ec -pkeyopt ec_paramgen_curve:"
UNUSABLE = [f"{CURVE}P-521", f"{CURVE}secp256k1", "ed25519", "rsa-pss"]


def keys(directory: str, holder: str | None = None, **options: Any) -> Any:
    """Run `comlad keys --json`; `holder` is the value of --for."""
    return json.loads(manage_keys(Path(directory), as_json=True, **{"for": holder}, **options))


def sign(site: str, holder: str, ca: str = "ca", **options: Any) -> Any:
    return keys(ca, holder, sign=Path(site, "request.csr"), **options)


def install(site: str, **options: Any) -> Any:
    return keys(site, install=Path(site, "request.crt"), **options)


def enroll(site: str, holder: str, **options: Any) -> None:
    keys(site, request=True)
    sign(site, holder, **options)
    install(site)


def openssl_request(site: str, algorithm: str, *options: str) -> None:
    if os.name != "posix":
        pytest.skip("needs Linux or macOS: Windows has no openssl command")
    Path(site).mkdir()
    words = f"openssl req -new -nodes -subj /CN=x -newkey {algorithm} -keyout key.pem".split()
    subprocess.run([*words, "-out", "request.csr", *options], cwd=site, check=True)


def listed(kind: str) -> list[str]:
    return [each["name"].removeprefix("urn:comlad:") for each in keys("ca", list=True)[kind]]


def can_connect(server_site: str, client_site: str) -> bool:
    """Return True if gRPC completes a mutual TLS handshake with these keys."""
    own = read_keys(Path(server_site))
    peer = read_keys(Path(client_site))
    server = grpc.server(ThreadPoolExecutor(1))
    credentials = grpc.ssl_server_credentials([(own.key, own.certificate)], own.ca, True)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    server.start()
    client = grpc.ssl_channel_credentials(peer.ca, peer.key, peer.certificate)
    options = [("grpc.ssl_target_name_override", SERVER_NAME)]
    with grpc.secure_channel(f"127.0.0.1:{port}", client, options) as channel:
        call: Any = channel.unary_unary("/no/method")
        code = call.future(b"").code()
    server.stop(None).wait()
    return bool(code == grpc.StatusCode.UNIMPLEMENTED)


@pytest.fixture(autouse=True)
def authority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    keys("ca", init=True)


@pytest.mark.parametrize(
    ("holder", "identity"),
    [
        ("server", SERVER_IDENTITY),
        ("watcher", WATCHER_IDENTITY),
        ("7,0-1", PeerIdentity.of_devices([0, 1, 7])),
    ],
)
def test_issues_a_certificate_for_each_role(holder: str, identity: PeerIdentity) -> None:
    mask = os.umask(0)
    try:
        enroll("site", holder)
    finally:
        os.umask(mask)

    check_keys(read_keys(Path("site")), identity)
    assert [each["name"] for each in keys("ca", list=True)["certificates"]] == [identity.uri]
    assert has_mode(Path("site/key.pem"), 0o600)
    assert all(has_mode(path, 0o644) for path in Path().glob("site/*") if path.name != "key.pem")
    assert has_mode(Path("site"), 0o700)


@pytest.mark.parametrize(
    "algorithm",
    [
        f"{CURVE}P-256",
        f"{CURVE}P-384",
        pytest.param("rsa:2048", marks=pytest.mark.long),
        pytest.param("rsa:4096", marks=pytest.mark.long),
    ],
)
def test_grpc_accepts_supported_openssl_keys_on_both_sides(algorithm: str) -> None:
    for site, holder in (("server", "server"), ("site", "0")):
        openssl_request(site, algorithm)
        sign(site, holder)
        install(site)

    assert can_connect("server", "site")


@pytest.mark.parametrize(
    "algorithm", [*UNUSABLE, f"{CURVE}P-224", "rsa:1024", "rsa:2048 -pkeyopt rsa_keygen_pubexp:3"]
)
def test_refuses_weak_and_unsupported_keys(algorithm: str) -> None:
    openssl_request("site", algorithm)

    with raises("wrong-type", "--sign"):
        sign("site", "0")


@pytest.mark.parametrize("algorithm", long_except(UNUSABLE, "ed25519"))
def test_grpc_cannot_use_the_unsupported_keys(algorithm: str) -> None:
    enroll("server", "server")
    openssl_request("site", algorithm)
    key = x509.load_pem_x509_csr(Path("site/request.csr").read_bytes()).public_key()
    ca = load_authority(Path("ca"))
    now = datetime.now(UTC)
    Path("site/cert.pem").write_bytes(
        to_pem(issue_certificate(ca, key, WATCHER_IDENTITY, now, timedelta(1)))
    )
    shutil.copy("ca/ca.pem", "site")

    assert not can_connect("server", "site")


def test_ignores_the_subject_and_extensions_of_a_request() -> None:
    names = "subjectAltName=URI:urn:comlad:server,DNS:comlad-server"
    openssl_request(
        "site", f"{CURVE}P-256", "-addext", names, "-addext", "basicConstraints=CA:TRUE"
    )

    enroll("site", "3")

    certificate = check_keys(read_keys(Path("site")), PeerIdentity.of_devices([3]))
    assert certificate.subject.rfc4514_string() == "CN=comlad devices"
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


def test_refuses_an_altered_request() -> None:
    keys("site", request=True)
    der = x509.load_pem_x509_csr(Path("site/request.csr").read_bytes()).public_bytes(Encoding.DER)
    altered = x509.load_der_x509_csr(der.replace(b"comlad", b"forged"))
    Path("site/request.csr").write_bytes(to_pem(altered))

    with raises("mismatch", "--sign"):
        sign("site", "0")

    assert listed("certificates") == []


@pytest.mark.parametrize("action", ["sign", "install"])
def test_refuses_a_file_of_a_different_kind(action: str) -> None:
    with raises("unreadable", f"--{action}"):
        keys("ca", "0" if action == "sign" else None, **{action: Path("ca/ca.pem")})


@pytest.mark.parametrize(("first", "second"), [("0-2", "2-3"), ("server", "server")])
def test_gives_an_identity_to_a_different_key_only_with_replace(first: str, second: str) -> None:
    enroll("old", first)

    with raises("exists", "--for"):
        enroll("new", second)
    enroll("new", second, replace=True)

    assert [name.removeprefix("devices:") for name in listed("certificates")] == [second]
    assert [name.removeprefix("devices:") for name in listed("revoked")] == [first]


def test_allows_adjacent_ids_and_several_watchers() -> None:
    for site, holder in enumerate(["0-2", "3", "watcher", "watcher"]):
        enroll(str(site), holder)

    assert listed("certificates") == ["devices:0-2", "devices:3", "watcher", "watcher"]


def test_respects_one_step_keys_until_they_expire() -> None:
    make_keys(Path("ca"), 1, days=1, now=datetime.now(UTC) - timedelta(5))
    make_keys(Path("ca"), 2)

    enroll("first", "0")
    with raises("exists", "--for"):
        enroll("second", "1")


def test_the_one_step_command_skips_signed_ids() -> None:
    enroll("site", "1")

    names = [key.directory.name for key in make_keys(Path("ca"), 2)]

    assert names == ["server", "device-0", "watcher"]


def test_the_one_step_command_adds_a_watcher_to_a_signed_one() -> None:
    enroll("site", "watcher")

    names = [key.directory.name for key in make_keys(Path("ca"), 1)]

    assert names == ["server", "device-0", "watcher"]  # a run may have several watchers


def test_renewal_keeps_the_key_and_revocation_covers_both_certificates() -> None:
    enroll("site", "0", days=1)
    before = read_keys(Path("site"))

    enroll("site", "0")
    keys("ca", revoke="0")

    after = read_keys(Path("site"))
    assert (after.key == before.key, after.certificate == before.certificate) == (True, False)
    assert (listed("certificates"), listed("revoked")) == ([], ["devices:0"] * 2)


@pytest.mark.parametrize("reason", ["revoked", "caught", "signed for different IDs"])
def test_refuses_a_key_even_with_replace(reason: str) -> None:
    enroll("site", "0")
    if reason == "revoked":
        keys("ca", revoke="0")
    elif reason == "caught":
        ban("site", Path("ca/server"))

    with raises("conflict", "--sign"):
        sign("site", "0" if reason in ("revoked", "caught") else "1", replace=True)


def ban(site: str, server: Path) -> None:
    """Write the file with which an audit bans a key."""
    (server / "caught").mkdir(parents=True)
    serial_number = load_certificate(Path(site, "cert.pem")).serial_number
    (server / "caught" / f"{serial_number:x}.txt").write_text("caught")


def test_the_server_refuses_a_banned_key_with_a_renewed_certificate() -> None:
    enroll("server", "server")
    enroll("site", "0")
    ban("site", Path("server"))

    enroll("site", "0")  # the CA does not know about the ban

    properties = {"x509_pem_cert": [Path("site/cert.pem").read_bytes()]}
    properties["peer_uri"] = [WATCHER_IDENTITY.uri.encode()]
    context = cast(Any, SimpleNamespace(auth_context=lambda: properties, peer=lambda: ""))
    with pytest.raises(MessageError, match="revoked"):
        Peers(Path("server")).admitted(context, "watcher").__enter__()


def test_a_new_server_receives_earlier_revocations() -> None:
    enroll("site", "0")
    keys("ca", revoke="0")

    enroll("server", "server")

    revoked = read_revocation_list(Path("server/crl.pem"), Path("ca/ca.pem").read_bytes())
    assert [*revoked.dates_by_serial] == [load_certificate(Path("site/cert.pem")).serial_number]


def test_compares_fingerprints() -> None:
    key = keys("site", request=True)["fingerprint"]
    ca = keys("ca", list=True)["ca_fingerprint"]

    with raises("mismatch", "--fingerprint"):
        sign("site", "0", fingerprint=ca)
    sign("site", "0", fingerprint=key)
    for wrong in (key, "", ca[:8]):
        with raises("mismatch", "--fingerprint"):
            install("site", fingerprint=wrong)

    assert not Path("site/ca.pem").exists()
    assert install("site", fingerprint=ca.upper())["ca_fingerprint"] == ca


def test_installs_only_certificates_for_its_key_and_its_ca() -> None:
    enroll("site", "0")
    enroll("stranger", "1")
    keys("second-ca", init=True)
    sign("site", "0", ca="second-ca")
    forged = to_pem(load_certificate(Path("site/request.crt"))) + Path("ca/ca.pem").read_bytes()
    Path("forged.crt").write_bytes(forged)
    before = read_keys(Path("site"))
    cases: dict[str, ErrorCode] = {
        "stranger/request.crt": "mismatch",
        "site/request.crt": "conflict",
        "forged.crt": "unreadable",
    }

    for file, code in cases.items():
        with raises(code, "--install"):
            keys("site", install=Path(file))

    assert read_keys(Path("site")) == before


def test_never_overwrites_a_private_key() -> None:
    keys("site", request=True)
    shutil.copy("site/key.pem", "site/request.crt")
    before = Path("ca/ca.key").read_bytes()

    keys("ca", init=True)
    with raises("exists", "--sign"):
        sign("site", "0")
    with raises("exists"):
        keys("site", devices=1, renew=True)

    assert Path("ca/ca.key").read_bytes() == before


@pytest.mark.parametrize(
    ("words", "option"),
    [
        ("ca --sign site/request.csr", "--for"),
        ("ca --sign site/request.csr --for 0 --days 0", "--days"),
        ("ca --sign missing.csr --for 0", "missing.csr"),
        ("missing --sign site/request.csr --for 0", "comlad keys missing --init"),
        ("missing --list", "comlad keys missing --init"),
        ("missing --revoke 0", "comlad keys missing --init"),
        ("ca --sign site/request.csr --for server.example.org", "the word server"),
        ("ca --sign site/request.csr --for 10.0.0.1", "the word server"),
        ("ca --install site/request.csr", "ran --request"),
        ("ca --init --devices 0", "--init"),
        ("ca --request", "CA"),
        ("site --request --for 0", "--for"),
    ],
)
def test_refuses_invalid_options(
    words: str, option: str, capsys: pytest.CaptureFixture[str]
) -> None:
    keys("site", request=True)

    with pytest.raises(SystemExit) as caught:
        main(["keys", *words.split()])

    assert caught.value.code == 2
    assert option in capsys.readouterr().err


@pytest.mark.parametrize("identity", [None, SERVER_IDENTITY, WATCHER_IDENTITY])
def test_reminds_a_host_to_install_its_certificate(identity: PeerIdentity | None) -> None:
    keys("site", request=True)

    with raises("missing", "--keys") as caught:
        read_keys(Path("site"), identity)

    assert "install one with comlad keys" in str(caught.value)


def test_reports_a_certificate_that_was_not_copied() -> None:
    keys("all", devices=1)
    Path("all/device-0/cert.pem").unlink()

    with raises("missing", "--keys") as caught:
        read_keys(Path("all/device-0"))

    assert "has no cert.pem" in str(caught.value)


@pytest.mark.long
def test_a_site_does_not_need_the_lab_extra() -> None:
    extra = ["matplotlib", "rich", "sklearn", "scipy", "tensorboardX"]
    script = (
        f"import sys; sys.modules |= dict.fromkeys({extra}); import comlad_cli.main as c; c.main()"
    )
    command = [sys.executable, "-c", script, "keys", "site"]

    subprocess.run([*command, "--request"], check=True)
    sign("site", "0")
    subprocess.run([*command, "--install", "site/request.crt"], check=True)


@needs_posix("bash and openssl")
def test_the_documented_openssl_command_works() -> None:
    page = (ROOT / "docs/guides/multi-host.md").read_text("utf-8")
    (script,) = re.findall(r"^mkdir .*\nopenssl req .*\n.*", page, re.MULTILINE)

    subprocess.run(["bash", "-euc", script], check=True)
    sign("site", "0")
    install("site")

    check_keys(read_keys(Path("site")), PeerIdentity.of_devices([0]))
