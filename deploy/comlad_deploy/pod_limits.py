"""The memory of the Kubernetes pods, and the size of the results volume."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from comlad.config.checks import error_context, require
from comlad.config.names import unknown_name_error
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad_deploy.launch import attacker_ids


class Size(NamedTuple):
    """The amount to reserve and the amount to allow, as Kubernetes quantities such as "256Mi"."""

    request: str
    limit: str


# The requests let the example's pods share one small node. The limits leave room for PyTorch.
_DEFAULTS = {
    "server": Size(request="256Mi", limit="4Gi"),
    "device": Size(request="128Mi", limit="2Gi"),
    "results": Size(request="10Gi", limit="10Gi"),
}
_NAMES = ("server", "device", "byzantine", "results")
# Kubernetes would also accept "512m", which means 0.512 bytes.
_QUANTITY = re.compile(r"([0-9]{1,9}(?:\.[0-9]+)?)[MGT]i?")


def pod_limits(experiment: Experiment, assignments: Sequence[str]) -> dict[str, Size]:
    """The sizes of the results volume and of each role that has pods, by their names in --limit.

    Args:
        experiment: The experiment to run.
        assignments: The values of --limit. Each replaces both a request and a limit.

    Raises:
        ConfigError: An assignment is invalid, or names a role that has no pods.
    """
    attacker_count = len(attacker_ids(experiment))
    names = list(_NAMES)
    if attacker_count == experiment.devices.member_count:
        names.remove("device")
    if attacker_count == 0:
        names.remove("byzantine")

    sizes = dict(_DEFAULTS)
    for name, quantity in map(_parse, assignments):
        if name not in names:
            message = f"--limit {name} has no effect, because the run has no such pods; remove it"
            raise ConfigError(message, key="--limit", code="conflict")
        sizes[name] = Size(request=quantity, limit=quantity)
    sizes.setdefault("byzantine", sizes["device"])  # an attacker also does an honest device's work
    return {name: sizes[name] for name in names}


def _parse(assignment: str) -> tuple[str, str]:
    name, _, quantity = assignment.partition("=")
    match = _QUANTITY.fullmatch(quantity)
    is_valid = match is not None and float(match[1]) > 0
    requirement = "must be NAME=SIZE, with a positive size in Mi, Gi, Ti, M, G or T"
    require(is_valid, "--limit", assignment, requirement, "for example device=2Gi")
    if name not in _NAMES:
        with error_context("--limit"):
            raise unknown_name_error("name", name, _NAMES)
    return name, quantity
