"""The version and the role that a device process states in Join."""

import re
from typing import Final, Literal, NamedTuple

from comlad.v1 import training_pb2 as pb

Role = Literal["honest", "byzantine", "unknown"]
# Stands for a version or a role that the process has not stated.
UNKNOWN: Final = "unknown"

_MAX_VERSION_LENGTH = 32
# Versions appear in warnings. Without spaces and markup, they cannot pose as the server's own text.
_NOT_IN_VERSION = re.compile(r"[^0-9A-Za-z.+!_-]")
_ROLE_NUMBERS: dict[Role, "pb.Role.ValueType"] = {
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
    """

    version: str = UNKNOWN
    role: Role = UNKNOWN


def set_program_claim(join: pb.Join, claim: ProgramClaim) -> None:
    """Write a claim into a Join."""
    join.comlad_version = "" if claim.version == UNKNOWN else claim.version
    join.role = _ROLE_NUMBERS[claim.role]


def parse_program_claim(join: pb.Join) -> ProgramClaim:
    """Return the claim of a Join. A malformed claim is sanitized, so it never prevents a join."""
    version = _NOT_IN_VERSION.sub("?", join.comlad_version[:_MAX_VERSION_LENGTH])
    role = _ROLES_BY_NUMBER.get(join.role, UNKNOWN)
    return ProgramClaim(version or UNKNOWN, role)
