"""Read the links that the options of `comlad bandwidth` describe."""

from pathlib import Path
from typing import Any

from comlad.config.checks import error_context, require
from comlad.config.origins import written_in
from comlad.config.overrides import Override, with_overrides
from comlad.config.toml import read_toml
from comlad.experiment.paths import with_absolute_paths
from comlad.links.table import Network


def network_table(link: str) -> dict[str, Any]:
    """The [network] table for a value of --link."""
    with error_context("--link"):
        if link.endswith(".toml"):
            table = written_in(read_toml(Path(link)), Path(link).parent).get("network")
            require(isinstance(table, dict), "file", link, "must have a [network] table")
        else:
            overrides = [_parse_part(part) for part in link.split(",")]
            keys = {override.key for override in overrides}
            hint = "repeat --link for each link"
            require(len(keys) == len(overrides), "value", link, "must set each key once", hint)
            table = with_overrides({}, overrides)
        return Network.from_table(with_absolute_paths("network", table)).to_table()


def _parse_part(part: str) -> Override:
    """Parse a part of --link, which is KEY=VALUE or the name of a profile."""
    if "=" in part:
        return Override.parse(part)

    return Override("profile", part.strip())
