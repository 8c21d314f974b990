"""Read the links that the options of `comlad bandwidth` describe."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from comlad.config import error_context, read_toml, require, with_assignments
from comlad.experiment.network import PROFILES, Network


def require_distinct_links(links: Sequence[str]) -> None:
    """Raise ConfigError if a value of --link is repeated."""
    require(len(set(links)) == len(links), "--link", list(links), "must not repeat a link")


def network_table(link: str) -> dict[str, Any]:
    """The [network] table for a value of --link."""
    with error_context("--link"):
        if link.endswith(".toml"):
            table = read_toml(Path(link)).get("network")
            directory = Path(link).parent
            require(isinstance(table, dict), "file", link, "must have a [network] table")
        else:
            assignments = [_assignment(part) for part in link.split(",")]
            keys = {assignment.partition("=")[0] for assignment in assignments}
            hint = "repeat --link for each link"
            require(len(keys) == len(assignments), "value", link, "must set each key once", hint)
            table = with_assignments({}, assignments)
            directory = Path()
        return Network.from_table(table or {}, directory).to_table()


def _assignment(part: str) -> str:
    """Turn a part of --link into KEY=VALUE; a part without a key names a profile."""
    if "=" in part:
        return part

    requirement = f"must be one of {', '.join(PROFILES)}"
    hint = "describe any other link by its settings, as in uplink=20mbit,downlink=100mbit,rtt_ms=30"
    require(part.strip() in PROFILES, "profile", part, requirement, hint)
    return f"profile={part}"
