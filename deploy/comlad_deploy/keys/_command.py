"""Run the action of `comlad keys` that the options select, and describe the result."""

import json
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from comlad.config import SERVER
from comlad.errors import ConfigError
from comlad.files import writing
from comlad_deploy.keys import _authority
from comlad_deploy.keys._authority import IssuedKey, RevokedKey, issued, revocations, valid
from comlad_deploy.keys._requests import create_request, install_certificate, sign_request
from comlad_deploy.keys._x509 import fingerprint, identity_of, load_certificate

# The options that each action accepts.
_ACTIONS = {
    "sign": ("for", "days", "replace", "fingerprint"),
    "install": ("fingerprint",),
    "devices": ("groups", "days", "renew", "revoke"),
} | dict.fromkeys(("init", "request", "list", "revoke"), ())


def manage_keys(directory: Path, as_json: bool, **options: Any) -> str:
    given = {k: v for k, v in options.items() if v is not None and v is not False and v != []}
    if (action := next((name for name in _ACTIONS if name in given), None)) is None:
        raise ConfigError(f"pass one of --{', --'.join(_ACTIONS)}", key="--devices", code="missing")
    for name in sorted(given.keys() - {action, *_ACTIONS[action]}):
        key = "--" + name.replace("groups", "group")
        raise ConfigError(f"{key} cannot be combined with --{action}", key=key, code="conflict")
    now = datetime.now(UTC)
    keys = []
    shown = []
    with writing(directory, "DIR"):
        if action == "request":
            key = create_request(directory)
            file = str(directory / "request.csr")
            text = f"key fingerprint: {key}\nSend only {file} to the operator."
            return json.dumps({"request": file, "fingerprint": key}) if as_json else text
        if "revoke" in given:
            _authority.revoke_keys(directory, given.pop("revoke"))
        if action == "init":
            _authority.open_authority(directory, now)
        if action == "devices":
            keys = _authority.make_keys(directory, **given)
        elif action == "install":
            shown = [install_certificate(directory, given["install"], given.get("fingerprint"))]
        elif action == "sign":
            shown = [sign_request(directory, given.pop("sign"), given.pop("for", ""), **given)]
        elif action != "revoke":
            shown = valid(issued(directory), revocations(directory, now))
        revoked = [] if action == "install" else _authority.list_revoked_keys(directory)
    key = fingerprint(load_certificate(directory / "ca.pem").public_key())
    lines = [f"CA fingerprint: {key}"] * (action not in ("devices", "revoke"))
    entries = []
    for each in sorted(shown, key=lambda each: identity_of(each).uri):
        who = identity_of(each)
        end = each.not_valid_after_utc
        own = fingerprint(each.public_key())
        lines.append(f"{who}: valid until {end:%Y-%m-%d}, key fingerprint {own}")
        entries.append({"name": who.uri, "until": end, "fingerprint": own})
    if action == "sign":
        lines.append(f"Send {options['sign'].with_suffix('.crt')} to the host for --install.")
    if not as_json:
        return "\n".join([*lines, *_describe(directory, keys, revoked)]).strip()
    document = {
        "ca": str(directory / "ca.pem"),
        "keys": [
            dict(name=k.identity.uri, directory=str(k.directory), until=k.expires, new=k.new)
            for k in keys
        ],
        "revoked": [dict(name=k.identity.uri, since=k.since, until=k.expires) for k in revoked],
        "ca_fingerprint": key,
        "certificates": entries,
    }
    return json.dumps(document, indent=2, default=datetime.isoformat)


def _describe(
    directory: Path, keys: Sequence[IssuedKey], revoked: Sequence[RevokedKey]
) -> Iterator[str]:
    width = max((len(str(key.directory)) for key in keys), default=0)
    for key in keys:
        status = f"valid until {key.expires:%Y-%m-%d}"
        if key.expires < datetime.now(UTC):
            status = f"expired on {key.expires:%Y-%m-%d}; use --renew to replace it"
        yield f"{key.directory!s:<{width}}  {'new' if key.new else 'kept'}, {status}"
    if keys and revoked:
        yield ""
    for old in revoked:
        note = ", which they share" * (old.identity.count > 1)
        note += ", which devices still accept until it expires" * (old.identity == SERVER)
        yield f"revoked on {old.since:%Y-%m-%d}: the key of {old.identity}{note}"
    if revoked:
        has_server = (directory / "server/key.pem").exists()
        file = directory / ("server/crl.pem" if has_server else "crl.pem")
        yield f"Copy {file} to the server's key directory. It takes effect within seconds."
    if keys:
        yield "\nCopy each directory only to its own host, and pass it as --keys there."
        yield f"Keep {directory / 'ca.key'} secret: anyone who has it can issue valid certificates."
