"""Warnings about the settings that the in-process engine cannot follow."""

from collections.abc import Iterator

from comlad.errors import Notice
from comlad.experiment import Experiment
from comlad.experiment.network import Network


def simulation_warnings(experiment: Experiment) -> list[Notice]:
    """The warnings that the in-process engine adds to those of `before_run`."""
    return [*_tcp_warnings(experiment.network), *_time_limit_warnings(experiment)]


def _tcp_warnings(network: Network | None) -> Iterator[Notice]:
    """Warn about the keys of [network] that the simulated clock ignores.

    Warns:
        tcp-not-simulated: The in-process engine does not simulate packet loss, queues or congestion
            control, so the simulated time may be too short.
            Fix: Use `--engine processes`.
    """
    if network is None:
        return

    keys = [key for key in ("loss", "queue_ms") if network.is_set(key)]
    if network.congestion:
        keys.append("congestion")
    if keys:
        yield Notice(
            "tcp-not-simulated",
            f"[network] {', '.join(keys)}: packet loss, queues and TCP are not simulated, so the "
            'simulated time may be too short; use the engine "processes"',
        )


def _time_limit_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn about time limits that never expire in a simulation.

    Warns:
        budget-not-simulated: `local.budget_s` has no effect, because simulated steps take no time.
            Fix: Set `network.compute_s`, or use `--engine processes`.
        script-deadline-not-simulated: In the in-process engine, `devices.deadline_s` does not
            interrupt a slow script.
            Fix: Use `--engine processes`.
    """
    network = experiment.network
    computers = [] if network is None else network.computers(experiment.devices.count)
    steps_take_time = any(computer.seconds for computer in computers)
    if experiment.local.budget_s and not steps_take_time:
        yield Notice(
            "budget-not-simulated",
            "[local] budget_s has no effect, because simulated steps take no time; "
            'set network.compute_s, or use the engine "processes"',
        )
    if experiment.uses_scripts and experiment.devices.deadline_s and network is None:
        yield Notice(
            "script-deadline-not-simulated",
            '[devices] deadline_s does not interrupt a slow script; use the engine "processes"',
        )
