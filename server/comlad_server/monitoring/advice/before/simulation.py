"""Warnings about the settings that the in-process engine cannot follow."""

from collections.abc import Iterator

from comlad.errors import Notice
from comlad.experiment.experiment import Experiment


def simulation_warnings(experiment: Experiment) -> list[Notice]:
    """The warnings that the in-process engine adds to those of `before_run`.

    Warns:
        setting-not-simulated: The in-process engine ignores packet loss, queues, congestion control
            and the deadlines of scripts. It ignores `local.budget_s` without `network.compute_s`.
            Fix: Use `--engine processes`.
    """
    keys = ", ".join(_ignored_keys(experiment))
    if not keys:
        return []
    text = f'this simulation ignores {keys}; use the engine "processes"'
    return [Notice("setting-not-simulated", text)]


def _ignored_keys(experiment: Experiment) -> Iterator[str]:
    network = experiment.network
    computers = []
    if network is not None:
        computers = network.computers(experiment.devices.count)
        yield from (f"network.{key}" for key in ("loss", "queue_ms") if network.is_set(key))
        if network.congestion:
            yield "network.congestion"
    elif experiment.uses_scripts and experiment.devices.deadline_s:
        yield "devices.deadline_s"

    steps_take_time = any(computer.seconds for computer in computers)
    if experiment.local.budget_s and not steps_take_time:
        yield "local.budget_s"
