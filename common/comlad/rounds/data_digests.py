"""Digests of the data that a custom problem reads on each host, which must equal the server's.

They detect an outdated copy, not an attack: a device can send any digests.
"""

from collections.abc import Iterable
from hashlib import sha256

from comlad.errors import ConfigError, describe_exception
from comlad.problems import Objective

# Accidental collisions are unlikely enough, and the digests of many subsets fit in one message.
_DIGEST_BYTES = 8


def data_digests(objective: Objective, subsets: Iterable[int]) -> dict[int, int]:
    """Map each subset to a 64-bit hash of its `Objective.data_digest`, unless that is None.

    Raises:
        ConfigError: The method has failed, or has returned a different type.
    """
    digests = {}
    for subset in subsets:
        try:
            digest: object = objective.data_digest(subset)
        except Exception as error:
            message = (
                f"cannot read data subset {subset} on this host: {describe_exception(error)}; "
                "check that the host has the files of this subset"
            )
            raise ConfigError(message, key="problem", code="unreadable") from error

        if digest is None:
            continue
        if isinstance(digest, str):
            digest = digest.encode()
        if not isinstance(digest, bytes):
            message = f"data_digest must return bytes, str or None, not {type(digest).__name__}"
            raise ConfigError(message, key="problem", code="wrong-type")
        digests[subset] = int.from_bytes(sha256(digest).digest()[:_DIGEST_BYTES], "little")
    return digests
