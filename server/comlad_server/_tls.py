"""Mutual TLS: the server's credentials and the identities of its peers."""

import logging
import os
from pathlib import Path
from typing import Any

import grpc
from grpc.aio import ServicerContext

from comlad.config import SERVER, Keys, PeerIdentity, is_loopback, parse_identity, read_keys
from comlad.errors import ConfigError, MessageError, Status
from comlad_server.certificates import check_dates, check_keys, file_times

logger = logging.getLogger(__name__)

_FILES = ("ca.pem", "cert.pem", "key.pem")


def choose_transport(listen: str, keys: Path | None, insecure: bool) -> str:
    """Return the transport name for summary.json, refusing unintended plaintext connections."""
    if keys is not None:
        if insecure:
            message = "--insecure cannot be combined with --keys"
            raise ConfigError(message, key="--insecure", code="conflict")
        return "mtls"
    if is_loopback(listen):
        return "plaintext on loopback"
    if not insecure:
        raise ConfigError(
            f"other hosts can reach {listen}; pass --keys DIR to enable TLS, or --insecure if "
            "every host on the network is trusted",
            key="--keys",
            code="missing",
        )
    logger.warning(
        "--insecure: traffic is unencrypted, and anyone who reaches %s can impersonate a device",
        listen,
    )
    return "insecure"


def server_credentials(directory: Path) -> grpc.ServerCredentials:
    """Load the credentials from a directory; they are reloaded when the files change."""
    keys = read_keys(directory, SERVER)
    configuration, path = _checked_configuration(keys), keys.directory / "key.pem"
    if (mode := path.stat().st_mode & 0o777) & 0o004 and os.name == "posix":
        text = "every user of this host can read %s (mode %o); run chmod 600 on it"
        logger.warning(text, path, mode)
    return grpc.dynamic_ssl_server_credentials(
        configuration,
        CertificateReloader(keys).fetch,  # type: ignore[arg-type]  # None means nothing new
        require_client_authentication=True,
    )


class CertificateReloader:
    """Picks up renewed certificates; gRPC calls `fetch` in a thread at every handshake."""

    def __init__(self, keys: Keys) -> None:
        self._directory = keys.directory
        self._seen = file_times(self._directory, *_FILES)

    def fetch(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the new configuration, or None to keep the current one."""
        if (times := file_times(self._directory, *_FILES)) == self._seen:
            return None
        self._seen = times
        try:
            configuration = _checked_configuration(read_keys(self._directory))
        except ConfigError as error:  # the files may be only partly replaced
            logger.warning("keeping the old certificate, because the new one is invalid: %s", error)
            return None
        logger.info("using the renewed certificate in %s", self._directory)
        return configuration


def peer_identity(context: ServicerContext[Any, Any], role: str) -> PeerIdentity | None:
    """The identity in the peer's certificate; None for a call without TLS.

    `role` is "device" or "watcher". Devices cannot watch: they must not see each other's addresses.
    """
    properties = context.auth_context()
    # Fail closed: any other transport type requires a certificate.
    if properties.get("transport_security_type") == [b"insecure"]:
        return None
    names = [name.decode("ascii", "replace") for name in properties.get("peer_uri", ())]
    try:
        (identity,) = [parse_identity(name) for name in names]
    except (ConfigError, ValueError):
        raise MessageError(
            f"the certificate is issued to {', '.join(names)[:200] or 'no name'}, but needs "
            "exactly one name such as urn:comlad:devices:0; create it with comlad keys",
            Status.UNAUTHENTICATED,
        ) from None
    if (identity.role == "devices") != (role == "device"):
        reason = f"this call requires a {role} certificate, but the certificate is for {identity}"
        raise MessageError(reason, Status.PERMISSION_DENIED, code="unexpected")
    return identity


def _checked_configuration(keys: Keys) -> grpc.ServerCertificateConfiguration:
    check_keys(keys, SERVER)
    check_dates(keys)
    return grpc.ssl_server_certificate_configuration([(keys.key, keys.certificate)], keys.ca)
