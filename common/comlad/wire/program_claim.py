"""The version, the role and the attack that a device process states in Join."""

import re
from typing import Final, Literal, NamedTuple

from comlad.v1 import training_pb2 as pb

Role = Literal["honest", "byzantine", "unknown"]
# Stands for a version or a role that the process has not stated.
UNKNOWN: Final = "unknown"
# Stands for a stated version that is not a version number.
_INVALID = "invalid"

_MAX_ATTACK_BYTES = 2**14
_MAX_VERSION_LENGTH = 32
# A normalized version of PEP 440, without an epoch. Versions appear in warnings, so any other text
# could pose as the server's own.
_VERSION = re.compile(
    r"\d+(\.\d+)*((a|b|rc)\d+)?(\.post\d+)?(\.dev\d+)?(\+[a-z\d]+(\.[a-z\d]+)*)?", re.ASCII
)
_ROLE_NUMBERS: dict[Role, pb.Role.ValueType] = {
    "honest": pb.ROLE_HONEST,
    "byzantine": pb.ROLE_BYZANTINE,
    UNKNOWN: pb.ROLE_UNSPECIFIED,
}
_ROLES_BY_NUMBER = {number: role for role, number in _ROLE_NUMBERS.items()}


class ProgramClaim(NamedTuple):
    """A process's unverified description of its program. It must never affect training.

    Attributes:
        version: The version of comlad.
        role: "byzantine" if the process runs an attack.
        attack: The JSON text of its `attack_settings`; empty if it states none.
    """

    version: str = UNKNOWN
    role: Role = UNKNOWN
    attack: str = ""


def set_program_claim(join: pb.Join, claim: ProgramClaim) -> None:
    """Write a claim into a Join."""
    join.comlad_version = "" if claim.version == UNKNOWN else claim.version
    join.role = _ROLE_NUMBERS[claim.role]
    join.attack = claim.attack


def parse_program_claim(join: pb.Join) -> ProgramClaim:
    """Return the claim of a Join. A malformed claim is replaced, so it never prevents a join."""
    role = _ROLES_BY_NUMBER.get(join.role, UNKNOWN)
    attack = join.attack if len(join.attack.encode()) <= _MAX_ATTACK_BYTES else ""
    return ProgramClaim(_parse_version(join.comlad_version), role, attack)


def _parse_version(text: str) -> str:
    if not text:
        return UNKNOWN
    is_version = len(text) <= _MAX_VERSION_LENGTH and _VERSION.fullmatch(text) is not None
    return text if is_version else _INVALID
