"""The entries of --hosts, which have the form [USER@]HOST[:PORT][=PYTHON]."""

import re
from collections import Counter
from dataclasses import dataclass

from comlad.config.checks import invalid_value_error, require

# No part can start with "-", which ssh would read as an option, or contain a character that a shell
# would interpret. The only exception is the "~" of a home directory.
_ENTRY = re.compile(
    r"(?:(?P<user>\w[\w.@-]*)@)?"
    r"(?P<host>[^\W_][\w.-]*|\[[0-9A-Fa-f:.]+\])"
    r"(?::(?P<port>[0-9]{1,5}))?"
    r"(?:=(?P<python>[\w./~][\w./+@-]*))?",
    re.ASCII,
)


@dataclass(frozen=True, slots=True)
class Destination:
    """A host.

    Attributes:
        name: The entry without =PYTHON. It names the host in messages and results.
        login: [USER@]HOST, as ssh accepts it.
        port_option: The arguments of ssh that select the port, if any.
        python: An interpreter or an environment on the host, or None to search for one.
    """

    name: str
    login: str
    port_option: tuple[str, ...]
    python: str | None

    @classmethod
    def parse(cls, entry: str) -> Destination:
        """Raises ConfigError if the entry is malformed."""
        match = _ENTRY.fullmatch(entry)
        if match is None:
            requirement = "must have the form [USER@]HOST[:PORT][=PYTHON]"
            hint = "put any other SSH option in ~/.ssh/config"
            raise invalid_value_error("--hosts", entry, requirement, hint)
        name, _, _ = entry.partition("=")
        user, host, port, python = match.group("user", "host", "port", "python")
        login = host.strip("[]") if user is None else f"{user}@{host.strip('[]')}"
        return cls(name, login, port_option=("-p", port) if port else (), python=python)

    @property
    def ssh_arguments(self) -> list[str]:
        """The last arguments of ssh before the remote command."""
        return [*self.port_option, "--", self.login]

    @property
    def ssh_command(self) -> str:
        """The command with which the user can log in."""
        return " ".join(["ssh", *self.port_option, self.login])


def parse_hosts(text: str | None) -> tuple[str, ...]:
    """Split the value of --hosts into its entries; raises ConfigError if one is invalid."""
    if text is None:
        return ()

    entries = tuple(entry.strip() for entry in text.split(","))
    counts = Counter(Destination.parse(entry).name for entry in entries)
    for name, count in counts.items():
        hint = "each host gets an equal share of the devices"
        require(count == 1, "--hosts", text, f"must name {name} only once", hint)
    return entries
