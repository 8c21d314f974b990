"""Read the links that the options of `comlad bandwidth` describe."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from comlad.config import error_context, read_toml, require, with_assignments
from comlad.experiment.network import Network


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
            assignments = [part if "=" in part else f"profile={part}" for part in link.split(",")]
            keys = {assignment.partition("=")[0] for assignment in assignments}
            hint = "repeat --link for each link"
            require(len(keys) == len(assignments), "value", link, "must set each key once", hint)
            table = with_assignments({}, assignments)
            directory = Path()
        return Network.from_table(table or {}, directory).to_table()
