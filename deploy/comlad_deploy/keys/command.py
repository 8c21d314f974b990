"""Run the action of `comlad keys` that the options select, and describe the result."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cryptography import x509

from comlad.errors import ConfigError
from comlad.system.certificates import identity_of
from comlad.system.files import writing
from comlad.system.invitations import acceptance_deadline
from comlad_deploy.keys import authority
from comlad_deploy.keys.authority import IssuedKey, RevokedKey, issued, revocations, valid
from comlad_deploy.keys.certificates import fingerprint, load_certificate
from comlad_deploy.keys.invitations import find_acceptance, invite
from comlad_deploy.keys.requests import create_request, install_certificate, sign_request

# Maps each action to the options that it accepts. If the user passes several actions, the one that
# comes first in this table is selected.
_OPTIONS_BY_ACTION = {
    "invite": ("server", "days", "replace"),
    "sign": ("for", "days", "replace", "fingerprint"),
    "install": ("fingerprint",),
    "devices": ("groups", "days", "renew", "revoke"),
    "renew": ("days",),
    "init": (),
    "request": (),
    "list": (),
    "revoke": (),
}


@dataclass(frozen=True)
class _KeyListing:
    """The keys and certificates that an action reports."""

    keys: list[IssuedKey] = field(default_factory=list)
    certificates: list[x509.Certificate] = field(default_factory=list)
    revoked: list[RevokedKey] = field(default_factory=list)
    invitation: Path | None = None
    signed: Path | None = None  # the certificate file that --sign has written


def manage_keys(directory: Path, as_json: bool, **options: Any) -> str:
    """Run `comlad keys`, and return its output as text or JSON.

    Args:
        options: The parsed command-line options. An option that was not passed has the value None,
            False or [].

    Raises:
        ConfigError: The options conflict, or the directory does not allow the action.
    """
    passed = {name: value for name, value in options.items() if _is_passed(value)}
    action = _select_action(passed)
    if action == "request":
        return _request(directory, as_json=as_json)

    with writing(directory, "DIR"):
        listing = _run_action(directory, action, passed)
    ca_fingerprint = fingerprint(load_certificate(directory / "ca.pem").public_key())
    listing.certificates.sort(key=lambda certificate: identity_of(certificate).uri)
    if as_json:
        return _to_json(directory, listing, ca_fingerprint)

    return "\n".join(_describe(directory, listing, ca_fingerprint))


def _is_passed(value: Any) -> bool:
    return value is not None and value is not False and value != []  # 0 counts as passed


def _select_action(passed: Mapping[str, Any]) -> str:
    actions = [name for name in _OPTIONS_BY_ACTION if name in passed]
    if not actions:
        raise ConfigError(
            f"pass one of --{', --'.join(_OPTIONS_BY_ACTION)}", key="--devices", code="missing"
        )

    action = actions[0]
    unexpected = passed.keys() - {action, *_OPTIONS_BY_ACTION[action]}
    if unexpected:
        name = min(unexpected)
        key = "--group" if name == "groups" else f"--{name}"
        raise ConfigError(f"{key} cannot be combined with --{action}", key=key, code="conflict")
    return action


def _request(directory: Path, *, as_json: bool) -> str:
    with writing(directory, "DIR"):
        key_fingerprint = create_request(directory)
    file = str(directory / "request.csr")
    if as_json:
        return json.dumps({"request": file, "fingerprint": key_fingerprint})
    return f"key fingerprint: {key_fingerprint}\nSend only {file} to the operator."


def _run_action(directory: Path, action: str, passed: Mapping[str, Any]) -> _KeyListing:
    options = dict(passed)
    now = datetime.now(UTC)
    # Revoke before issuing, so that --devices replaces the revoked keys.
    if "revoke" in options:
        authority.revoke_keys(directory, options.pop("revoke"))
    if action == "init":
        authority.open_authority(directory, now)

    if action == "invite":
        invitation = invite(directory, options.pop("invite"), **options)
        return _KeyListing(
            keys=invitation.operator_keys,
            certificates=[invitation.certificate],
            revoked=invitation.replaced,
            invitation=invitation.file,
        )
    if action == "install":  # its directory has no CA key, so it lists no revocations
        certificate = install_certificate(directory, options["install"], options.get("fingerprint"))
        return _KeyListing(certificates=[certificate])

    keys = []
    certificates = []
    signed = None
    if action == "devices":
        keys = authority.make_keys(directory, **options)
    elif action == "renew":
        keys = authority.make_operator_keys(directory, **options)
    elif action == "sign":
        request_file = options.pop("sign")
        holder = options.pop("for", "")
        certificates = [sign_request(directory, request_file, holder, **options)]
        signed = request_file.with_suffix(".crt")
    elif action in ("init", "list"):
        certificates = valid(issued(directory), revocations(directory, now))
    return _KeyListing(
        keys, certificates, revoked=authority.list_revoked_keys(directory), signed=signed
    )


def _to_json(directory: Path, listing: _KeyListing, ca_fingerprint: str) -> str:
    keys = [
        {
            "name": key.identity.uri,
            "directory": str(key.directory),
            "until": key.expires,
            "new": key.new,
        }
        for key in listing.keys
    ]
    revoked = [
        {"name": key.identity.uri, "since": key.since, "until": key.expires}
        for key in listing.revoked
    ]
    certificates = [
        {
            "name": identity_of(certificate).uri,
            "until": certificate.not_valid_after_utc,
            "fingerprint": fingerprint(certificate.public_key()),
            "accept_by": _accept_by(certificate),
        }
        for certificate in listing.certificates
    ]
    document = {
        "ca": str(directory / "ca.pem"),
        "keys": keys,
        "revoked": revoked,
        "ca_fingerprint": ca_fingerprint,
        "certificates": certificates,
        "invitation": None if listing.invitation is None else str(listing.invitation),
    }
    return json.dumps(document, indent=2, default=datetime.isoformat)


def _describe(directory: Path, listing: _KeyListing, ca_fingerprint: str) -> Iterator[str]:
    """List the certificates, the keys and the revocations, and then the files to hand out."""
    yield f"CA fingerprint: {ca_fingerprint}"
    for certificate in listing.certificates:
        yield _describe_certificate(directory, certificate)

    width = max((len(str(key.directory)) for key in listing.keys), default=0)
    for key in listing.keys:
        origin = "new" if key.new else "kept"
        validity = "valid until" if key.expires >= datetime.now(UTC) else "expired on"
        yield f"{key.directory!s:<{width}}  {origin}, {validity} {key.expires:%Y-%m-%d}"
    for revoked in listing.revoked:
        yield f"revoked on {revoked.since:%Y-%m-%d}: the key of {revoked.identity}"

    if listing.revoked:
        yield (
            f"Copy {directory / 'crl.pem'} to the server's key directory. It takes effect within "
            "seconds, but devices accept a revoked server key until it expires."
        )
    if listing.signed is not None:
        yield f"Send {listing.signed} to the host for --install."
    if listing.keys:
        yield "\nCopy each directory only to its own host, and pass it as --keys there."
        yield f"Keep {directory / 'ca.key'} secret: anyone who has it can issue valid certificates."
    if file := listing.invitation:
        yield f"\nWrote {file}. It is a SECRET: the first machine that uses it gets its devices."
        yield f"Send it privately. The guest runs: comlad-device --invitation {file.name}"


def _describe_certificate(directory: Path, certificate: x509.Certificate) -> str:
    validity = f"valid until {certificate.not_valid_after_utc:%Y-%m-%d}"
    if accept_by := _accept_by(certificate):
        acceptance = find_acceptance(directory, certificate)
        # The server may keep its records elsewhere.
        record = f"{acceptance.host} on {acceptance.date}" if acceptance else "no record here"
        deadline = f"{accept_by:%Y-%m-%d %H:%M} UTC"
        validity = f"invitation, {validity} if accepted before {deadline} (accepted by: {record})"

    key_fingerprint = fingerprint(certificate.public_key())
    return f"{identity_of(certificate)}: {validity}, key fingerprint {key_fingerprint}"


def _accept_by(certificate: x509.Certificate) -> datetime | None:
    deadline = acceptance_deadline(certificate)
    return None if deadline is None else datetime.fromtimestamp(deadline, UTC)
