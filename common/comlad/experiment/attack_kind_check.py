"""Refuse a program that is given as the kind of an attack.

comlad does not start such a program, because it could be a filter or a whole device.
"""

from collections.abc import Mapping

from comlad.errors import ConfigError, brief
from comlad.paths import is_path


def refuse_program_as_attack(attack: object) -> None:
    """Raise ConfigError if an [attack] table or a kind names a file, but no class in it."""
    kind = attack.get("kind") if isinstance(attack, Mapping) else attack
    if isinstance(kind, str) and is_path(kind) and ".py:" not in kind:
        message = (
            f"{brief(kind)} is neither a kind of attack nor FILE.py:CLASS; to run a program, use "
            'the kind "filter" with the parameter command = ["./PROGRAM"]'
        )
        raise ConfigError(message, key="attack.kind", code="wrong-type")
