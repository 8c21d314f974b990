"""Measure the CPU time of each kind of work on one core, and add it to costs.json.

The speed of a shared machine varies. All kinds of work therefore take turns in a random order. Each
gets its median share of a pass, times the duration of the fastest pass. A slow machine would
flatter the cluster, because its links would matter less.

If the file exists, only its missing entries are added. They are measured side by side with its
baselines, and scaled to the speed of the machine that has measured those.
"""

import json
import time
from collections.abc import Callable
from functools import partial

import numpy as np
from baseline import BASELINES, LONG_BASELINES, Baseline
from defenses import DEFENSES, LONG_AUDITS, experiment
from task import HERE
from threadpoolctl import threadpool_limits

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import device_messages
from comlad.system.allocator import keep_freed_memory
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.prepare import prepare

COSTS = HERE / "costs.json"
PASSES = 15
Timer = Callable[[], float]


def seconds_per_call(function: Callable[[], object], calls: int) -> float:
    started = time.process_time()
    for _ in range(calls):
        function()
    return (time.process_time() - started) / calls


def baseline_timer(baseline: Baseline) -> Timer:
    """Time one step of the bare loop, with warm caches."""
    step = partial(next, baseline._replace(steps=1000).train(seed=0))

    def timer() -> float:
        step()
        return seconds_per_call(step, calls=3)

    return timer


def device_timer(defense: str) -> Timer:
    """Time a device's whole reply, with its optimizer and compression, per subset gradient."""
    prepared = prepare(read_experiment(experiment(defense), HERE))
    plan = Simulation(prepared).session.open_round().plan
    group = prepared.device_group().select_slots([0])
    reply = partial(device_messages, group, plan.assignment_for([0]), {})
    gradients = prepared.experiment.local.steps * prepared.experiment.subsets_per_device
    return lambda: seconds_per_call(reply, calls=1) / gradients


def server_timer(defense: str) -> Timer:
    """Time the server's part of a round, from the replies to the next model."""
    tables = experiment(defense) | {"sampling": {"batch_size": 1}}
    tables.pop("audit", None)  # the simulated clock charges for them
    if "local" in tables:  # the devices' work does not matter here
        tables["local"] = {"optimizer": {"learning_rate": 0.01}}
    replied_at = []
    prepared = prepare(read_experiment(tables, HERE))
    simulation = Simulation(prepared, observe=lambda *_: replied_at.append(time.process_time()))

    def timer() -> float:
        simulation.run_round()
        return time.process_time() - replied_at[-1]

    return timer


def main() -> None:
    keep_freed_memory()
    threadpool_limits(1)  # the CPU time would include all threads
    known = json.loads(COSTS.read_text()) if COSTS.exists() else {}

    timers = {baseline.step_name: baseline_timer(baseline) for baseline in BASELINES}
    for baseline in LONG_BASELINES:
        if baseline.step_name not in known:
            timers[baseline.step_name] = baseline_timer(baseline)
    for defense in (*DEFENSES, LONG_AUDITS):
        if f"{defense}: compute_s" not in known:
            timers[f"{defense}: compute_s"] = device_timer(defense)
            timers[f"{defense}: aggregate_s"] = server_timer(defense)
    measured = measure(timers)

    ratios = [known[name] / seconds for name, seconds in measured.items() if name in known]
    scale = float(np.median(ratios)) if ratios else 1.0
    print(f"the known costs are {np.round(ratios, 2)} times the measured ones")
    for name, seconds in measured.items():
        known.setdefault(name, round(scale * seconds, 5))
    COSTS.write_text(json.dumps(known, indent=2) + "\n")


def measure(timers: dict[str, Timer]) -> dict[str, float]:
    rng = np.random.default_rng(0)
    functions = list(timers.values())
    seconds = np.empty((PASSES, len(functions)))
    for row in seconds:
        for column in rng.permutation(len(functions)):
            row[column] = functions[column]()

    slowness = np.median(seconds / np.median(seconds, axis=0), axis=1, keepdims=True)
    costs = np.median(seconds / slowness, axis=0) * slowness.min()
    return dict(zip(timers, costs.tolist(), strict=True))


if __name__ == "__main__":
    main()
