"""An audit of differential privacy: tell from all that a device sends whether it has a record."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from statistics import NormalDist
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.config import with_assignments
from comlad.experiment import read_experiment
from comlad.problems import PROBLEMS, Objective
from comlad.problems.datasets import Data
from comlad.rounds import Assignment, DeviceGroup, DeviceStates, LastAccepted, device_messages
from comlad_server.setup import PreparedRun, prepare
from support.samples import dense

RECORDS = 40
FEATURES = 16
# The best test of a release with µ = 1, at 5 % false alarms.
BOUND = NormalDist().cdf(NormalDist().inv_cdf(0.05) + 1)


def standard_error(draws: int) -> float:
    """Of the best test's hit rate; most of it comes from estimating the threshold."""
    return float(np.sqrt(0.66 / draws))


def neighbours(problem: Mapping[str, Any], factor: float = 1000.0) -> tuple[Any, Any]:
    """Objectives with and without a last record that is scaled by `factor`."""
    rng = np.random.default_rng(0)
    kind = problem["kind"]
    features = rng.normal(size=(RECORDS, FEATURES))
    features[-1] = factor * np.sign(features[-1])
    labels: NDArray[Any] = np.arange(RECORDS) % 2
    if kind == "logistic-regression":
        labels = 2 * labels - 1
    objective = PROBLEMS.read(problem).objective
    if kind == "linear-regression":  # a device has one record
        data = [{"features": features[-1:] * has, "targets": np.ones(1)} for has in (1, 0)]
    else:
        common = {"scales": np.array([1 / RECORDS]), "classes": np.array([2])}
        data = [
            {"features": features[:m], "sizes": np.array([m]), **common}
            | dict.fromkeys(("labels", "targets"), labels[:m])
            for m in (RECORDS, RECORDS - 1)
        ]
    return objective(Data(data[0])), objective(Data(data[1]))


def hit_rate(
    objectives: tuple[Any, Any],
    model: NDArray[Any],
    draws: int,
    *,
    clips: bool = True,
    **tables: Any,
) -> float:
    """The hit rate of a linear test on the payloads of a run with µ = 1, at 5 % false alarms.

    Args:
        objectives: From `neighbours`.
        model: Of all rounds.
        draws: Runs with each objective.
        clips: False: the same noise is added to gradients that are not clipped.
        tables: Of the experiment.
    """
    base = {"rounds": 1, "devices": {"count": 1}, "step": {"learning_rate": 1.0}}
    base["problem"] = {"kind": "linear-regression", "dimension": len(model)}
    base["privacy"] = {"epsilon": 4.3772, "clip": 0.5}
    prepared = prepare(read_experiment(base | tables))
    zero = np.zeros(1, np.intp)
    direction = np.subtract(*(each.gradients(model, zero)[0] for each in objectives))
    present, absent = (
        _sent(prepared, _Repeated(objective, clips), model, draws, seed) @ direction
        for seed, objective in enumerate(objectives)
    )
    # Fisher's discriminant over the rounds.
    covariance = np.atleast_2d(np.cov(absent) + np.cov(present))
    weights = np.linalg.solve(covariance, (present - absent).mean(axis=1))
    return float((weights @ present > np.quantile(weights @ absent, 0.95)).mean())


def _sent(
    prepared: PreparedRun, objective: Any, model: NDArray[Any], draws: int, seed: int
) -> NDArray[Any]:
    """The payloads of devices that differ only in their keys, shape (rounds, draws, Q)."""
    keys = tuple((2 * draw + seed).to_bytes(16, "little") for draw in range(draws))
    method = prepared.method
    method = replace(method, local=replace(method.local, objective=objective))
    group = DeviceGroup(method, (*range(draws),), keys)
    zeros = np.zeros(draws, np.intp)
    sent = []
    states: DeviceStates = {}
    for round in range(prepared.experiment.rounds):
        assignment = Assignment(round, 0, model, None, zeros, zeros[:, None], bytes(16))
        assignment = replace(assignment, last_accepted=(LastAccepted(round),) * draws)
        payloads, states = device_messages(group, assignment, states)
        sent.append([dense(payload, len(model)) for payload in payloads if payload])
    return np.array(sent)


class _Repeated:
    """An objective of one subset, which is computed once for all draws."""

    def __init__(self, objective: Objective, clips: bool) -> None:
        self._objective: Any = objective
        self._factor = 1.0 if clips else 1e9

    def __getattr__(self, name: str) -> Any:
        return getattr(self._objective, name)

    def clipped_gradients(self, model: Any, subsets: Any, clips: Any) -> Any:
        total = self._objective.clipped_gradients(model, subsets[:1], self._factor * clips)
        return total.repeat(len(subsets), axis=0)


def private_tables(*assignments: str) -> dict[str, Any]:
    """A protected experiment for the files of `write_records`."""
    problem = {"kind": "softmax-regression", "data": "devices", "standardize": False}
    tables = {
        "name": "private",
        "rounds": 4,
        "devices": {"count": 2, "deadline_s": 60.0},
        "problem": problem | {"columns": ["age", "dose"], "classes": 2},
        "step": {"learning_rate": 0.1},
        "privacy": {"epsilon": 2.0, "mode": "protected"},
    }
    return with_assignments(tables, assignments)


def write_records(directory: Path, devices: int = 2) -> str:
    """Write the same ten records for each device; returns the value of --data."""
    rows = "".join(f"{30 + i * 7 % 10},{i / 8},{i % 2}\n" for i in range(10))
    for device in range(devices):
        (directory / f"{device}.csv").write_text(f"age,dose,label\n{rows}")
    return f"{directory}/{{device}}.csv"
