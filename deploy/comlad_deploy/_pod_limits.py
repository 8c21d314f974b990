"""Choose the memory of the Kubernetes pods, and the size of the results volume.

A value of --limit always applies. All other values are derived from the model, and a warning names
each part of a pod's memory that comlad cannot estimate.
"""

import math
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from comlad.config import error_context, invalid_value_error, require, unknown_name_error
from comlad.errors import ConfigError, Notice
from comlad.experiment import Experiment, read_experiment, write_experiment
from comlad.system.paths import container_path
from comlad_deploy.launch import attacker_ids
from comlad_deploy.limits import (
    GIB,
    MIB,
    Memory,
    disk_of_attacker,
    memory_needs,
    needs_of_device,
    unknown_memory,
    whole_mebibytes,
)
from comlad_server.setup import PreparedRun, prepare
from comlad_server.setup.needs import estimate_needs

DATA_MOUNT = "/data"  # the mount point of the data volume in the templates

_NAMES = ("server", "device", "byzantine", "results")
_UNITS = {"M": 10**6, "G": 10**9, "T": 10**12, "Mi": MIB, "Gi": GIB, "Ti": 2**40}
# The results volume has this much room for the records of the rounds, besides the model's files.
_RECORDS_BYTES = 900 * MIB
# A chosen volume gets a warning if it leaves less room than this for the records.
_MIN_RECORDS_BYTES = 100 * MIB


@dataclass(frozen=True, slots=True)
class PodMemory:
    """A pod's memory request and limit, as Kubernetes quantities such as "256Mi"."""

    request: str
    limit: str


@dataclass(frozen=True, slots=True)
class PodLimits:
    """The sizes in the manifests.

    Attributes:
        memory: The memory of "server", "device" and "byzantine", for the roles that have pods.
        results: The size of the results volume, as a Kubernetes quantity.
        disk: The space for the state files of "device" and "byzantine", if they have any.
        warnings: The reasons why these sizes may be too small.
    """

    memory: Mapping[str, PodMemory]
    results: str
    disk: Mapping[str, str]
    warnings: Sequence[Notice]

    def describe(self) -> list[str]:
        """The lines that show the sizes, under their names in --limit."""
        limits = ", ".join(f"{role}={pod.limit}" for role, pod in self.memory.items())
        return [f"memory limits: {limits}; volume: results={self.results} (change with --limit)"]


def parse_limits(assignments: Sequence[str]) -> dict[str, int]:
    """Parse the values of --limit into bytes by name; raises ConfigError."""
    sizes = {}
    for assignment in assignments:
        name, has_size, quantity = assignment.partition("=")
        require(
            bool(has_size), "--limit", assignment, "must be NAME=SIZE", "for example device=2Gi"
        )
        if name not in _NAMES:
            with error_context("--limit"):
                raise unknown_name_error("name", name, _NAMES)

        # Kubernetes would also accept "512m", which means 0.512 bytes.
        match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]+)?)([MGT]i?)", quantity)
        if match is None or float(match[1]) == 0:
            requirement = "must have a positive size in Mi, Gi, Ti, M, G or T"
            raise invalid_value_error("--limit", assignment, requirement, f"for example {name}=2Gi")
        sizes[name] = math.ceil(float(match[1]) * _UNITS[match[2]])
    return sizes


def pod_limits(
    experiment: Experiment, chosen: Mapping[str, int], local_copies: Path | None
) -> PodLimits:
    """Load the experiment's model and data, if this machine has them, and derive the sizes.

    Args:
        experiment: The experiment to run.
        chosen: The result of `parse_limits`.
        local_copies: See `Deployment`.

    Raises:
        ConfigError: `chosen` names a role that has no pods.
    """
    roles = _roles(experiment)
    for name in chosen.keys() - {*roles, "results"}:
        other = "device" if name == "byzantine" else "byzantine"
        message = f"--limit {name} has no effect, because all devices run in {other} pods"
        raise ConfigError(f"{message}; use --limit {other}=SIZE", key="--limit", code="conflict")

    warnings: list[Notice] = []
    try:
        prepared = _prepare_here(experiment, local_copies)
    except ConfigError as error:  # the pods may have a file or a package that this machine lacks
        prepared = None
        warnings += _unknown_model_warnings(error, [*roles, "results"], chosen)
    warnings += _unknown_memory_warnings(experiment, roles, chosen)

    needs = memory_needs(experiment, prepared)
    by_role = {"server": needs.server, "device": needs.device, "byzantine": needs.byzantine}
    memory = {role: _pod_memory(role, by_role[role], chosen) for role in roles}

    model_files = 0 if prepared is None else estimate_needs(prepared).disk(saves_checkpoints=True)
    # Whole GiB keep the size stable when a run is corrected. A volume cannot shrink.
    derived_results = math.ceil((model_files + _RECORDS_BYTES) / GIB) * GIB
    results = _quantity(chosen.get("results", derived_results))

    estimates = {role: by_role[role].request for role in roles}
    estimates["results"] = model_files + _MIN_RECORDS_BYTES
    warnings += _small_limit_warnings(chosen, estimates)

    disk = {} if prepared is None else _state_disk(prepared)
    return PodLimits(memory, results=results, disk=disk, warnings=warnings)


def _state_disk(prepared: PreparedRun) -> dict[str, str]:
    sizes = {"device": needs_of_device(prepared).disk, "byzantine": disk_of_attacker(prepared)}
    return {role: _quantity(size) for role, size in sizes.items() if size}


def _roles(experiment: Experiment) -> list[str]:
    attacker_count = len(attacker_ids(experiment))
    roles = ["server"]
    if attacker_count < experiment.devices.member_count:
        roles.append("device")
    if attacker_count:
        roles.append("byzantine")
    return roles


def _pod_memory(role: str, derived: Memory, chosen: Mapping[str, int]) -> PodMemory:
    size = chosen.get(role)
    # An attacker does all the work of an honest device, so it never gets less by default.
    if size is None and role == "byzantine" and chosen.get("device", 0) > derived.request:
        request = chosen["device"]
        return PodMemory(_quantity(request), limit=_quantity(max(request, derived.limit)))
    if size is None:
        return PodMemory(_quantity(derived.request), limit=_quantity(derived.limit))
    return PodMemory(_quantity(size), limit=_quantity(size))


def _quantity(size: int) -> str:
    mebibytes = whole_mebibytes(size)
    gibibytes, rest = divmod(mebibytes, 1024)
    return f"{mebibytes}Mi" if rest else f"{gibibytes}Gi"


def _prepare_here(experiment: Experiment, local_copies: Path | None) -> PreparedRun:
    """Load an experiment, with local copies in place of its files on the data volume."""

    def localized(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: localized(item) for key, item in value.items()}
        if local_copies and isinstance(value, str) and (name := name_on_volume(value)):
            copy = local_copies.absolute() / name
            return str(copy) if copy.exists() else value
        return value

    tables = write_experiment(experiment)
    tables.pop("network", None)  # as in the pods
    local = read_experiment(localized(tables))
    return prepare(replace(local, script_model=experiment.script_model))


def name_on_volume(value: str) -> str | None:
    """The path of a file within the data volume; None if the value is not such a path."""
    path = container_path(value)
    return str(path.relative_to(DATA_MOUNT)) if path.is_relative_to(DATA_MOUNT) else None


def _unknown_model_warnings(
    error: ConfigError, names: Sequence[str], chosen: Mapping[str, int]
) -> Iterator[Notice]:
    """Warn about the limits that are neither estimated nor chosen.

    Warns:
        model-size-unknown: The Kubernetes memory limits assume a small model, because the
            experiment cannot be loaded on this machine.
            Fix: For a large model, pass `--limit NAME=SIZE` for each name in the message.
    """
    covered = {*chosen, "byzantine"} if "device" in chosen else set(chosen)
    options = [f"--limit {name}=SIZE" for name in names if name not in covered]
    if not options:
        return
    fix = f"set {', '.join(options)}"
    if os.path.normpath(DATA_MOUNT) + os.sep in str(error):
        fix = f"put a copy of this file next to the experiment file, or {fix}"
    yield Notice(
        "model-size-unknown",
        f"the memory limits assume a small model, because the experiment cannot be loaded on this "
        f"machine ({error}); for a large model, {fix}",
    )


def _unknown_memory_warnings(
    experiment: Experiment, roles: Sequence[str], chosen: Mapping[str, int]
) -> Iterator[Notice]:
    """Warn if the estimate for the devices is incomplete.

    Warns:
        device-memory-unknown: The estimated memory limit of the device pods omits a part whose size
            is unknown.
            Fix: If a pod ends as OOMKilled, pass `--limit device=SIZE`.
    """
    role = roles[1]  # "device" if there are honest pods; its limit also covers the attackers
    parts = unknown_memory(experiment)
    if parts and role not in chosen:
        yield Notice(
            "device-memory-unknown",
            f"comlad cannot estimate the memory of {', or of '.join(parts)}; if a pod ends as "
            f"OOMKilled, set --limit {role}=SIZE",
        )


def _small_limit_warnings(
    chosen: Mapping[str, int], estimates: Mapping[str, int]
) -> Iterator[Notice]:
    """Warn about chosen limits that are probably too small.

    Warns:
        limit-below-estimate: A Kubernetes limit is lower than the estimated need.
            Fix: Raise or remove that --limit.
    """
    for name, size in chosen.items():
        if size < estimates[name]:
            yield Notice(
                "limit-below-estimate",
                f"--limit {name}={_quantity(size)} is less than the estimated need of "
                f"{_quantity(estimates[name])}; raise the limit, or remove the option",
            )
