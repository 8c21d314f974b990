"""Read the links that the options of `comlad bandwidth` describe."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from comlad.config import error_context, read_toml, require, with_assignments
from comlad.network import Network


def links_of_options(links: Sequence[str], uplink: str | None, downlink: str | None) -> list[str]:
    """Combine --link, --uplink and --downlink; raises ConfigError if a link is repeated."""
    combined = [*links, *_links_of_rates(uplink, downlink)]
    require(len(set(combined)) == len(combined), "--link", combined, "must not repeat a link")
    return combined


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


def _links_of_rates(uplink: str | None, downlink: str | None) -> list[str]:
    """Translate --uplink and --downlink to values of --link."""
    if uplink is None:
        return [] if downlink is None else [f"downlink={downlink}"]
    suffix = "" if downlink is None else f",downlink={downlink}"
    return [f"uplink={rate}{suffix}" for rate in uplink.split(",")]
