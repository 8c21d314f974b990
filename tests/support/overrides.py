"""Change a test's experiment in the syntax of --set."""

from collections.abc import Iterable
from typing import Any

from comlad.config.overrides import parse_overrides, with_overrides


def with_assignments(tables: dict[str, Any], assignments: Iterable[str]) -> dict[str, Any]:
    """Return a copy of the tables with assignments such as "coding.load=2" applied."""
    return with_overrides(tables, parse_overrides(assignments))
