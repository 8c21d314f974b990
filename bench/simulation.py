"""Seconds of a round in one process, beside the same arithmetic in plain numpy."""

from collections.abc import Callable
from functools import partial

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from bench.loops import ComLad
from bench.numpy_lad import load_data, train
from bench.page import Topic
from bench.settings import DEVICES, experiment
from bench.timing import median_seconds
from comlad.experiment import Prepared, prepare, read_experiment
from comlad.session import Simulation, simulate

__all__ = ["measure"]

_TEXT = """\
`--engine inprocess` and studies run server and devices in one process, with the same model, bit for
bit, and the same byte counts as a cluster. The numpy programs
([numpy_lad.py](../bench/numpy_lad.py)) have the same arithmetic and nothing else. The second
experiment is a curve of the LAD paper's Figure 4: there comlad does not record rounds, and the
numpy program computes the gradients of all devices in one matrix product."""

# The curve LAD-CWTM-NNM with d = 20 of Figure 4.
_COUNT, _BYZANTINE, _TRIM, _LOAD, _STEP = 100, 20, 10, 20, 1e-6
_FIGURE_4 = {
    "devices": {"count": _COUNT, "byzantine": _BYZANTINE},
    "problem": {"kind": "linear-regression", "dimension": 100, "heterogeneity": 0.3},
    "coding": {"kind": "cyclic", "load": _LOAD},
    "aggregator": {"kind": "trimmed-mean", "trim": _TRIM, "before": [{"kind": "nnm"}]},
    "attack": {"kind": "sign-flip", "factor": -2.0},
    "step": {"learning_rate": _STEP},
}


def measure(quick: bool) -> Topic:
    """Compare a small experiment with all that a run does, and a run of the LAD paper."""
    rounds, repeat = (100, 3) if quick else (500, 7)
    small = prepare(read_experiment(experiment("com-lad", 100, rounds)))
    paper = prepare(read_experiment({"name": "figure-4", "rounds": rounds, **_FIGURE_4}))
    cases = {
        f"{DEVICES} devices, Com-LAD, Q = 100, bytes counted": (
            partial(_run_recorded, small),
            _small_in_numpy(rounds),
        ),
        f"{_COUNT} devices, Figure 4 with d = {_LOAD}": (
            partial(_run_models_only, paper),
            _paper_in_numpy(rounds),
        ),
    }
    rows = []
    with threadpool_limits(1):
        for label, programs in cases.items():
            own, numpy = median_seconds(programs, repeat)
            rows.append((label, 1e3 * own / rounds, 1e3 * numpy / rounds, numpy / own))
    columns = ("", "ms per round", "plain numpy", "relative speed")
    return Topic("One process", _TEXT, columns, rows)


def _run_recorded(prepared: Prepared) -> None:
    simulation = Simulation(prepared)
    while not simulation.session.is_over:
        simulation.record(simulation.run_round())


def _run_models_only(prepared: Prepared) -> None:
    for _ in simulate(prepared):
        pass


def _small_in_numpy(rounds: int) -> Callable[[], object]:
    """The arithmetic of the gRPC loop with Com-LAD, without gRPC."""
    loop = ComLad(100, 30)
    devices = [loop.device(device) for device in range(DEVICES)]

    def run() -> None:
        server = loop.rounds()
        messages = next(server)
        for _ in range(rounds):
            replies = [device(message) for device, message in zip(devices, messages, strict=True)]
            messages = server.send(replies)

    return run


def _paper_in_numpy(rounds: int) -> Callable[[], object]:
    features, targets = load_data(_COUNT, 100)
    rng = np.random.default_rng(0)

    def draw_subsets() -> NDArray[np.intp]:
        columns = (rng.permutation(_COUNT)[:, None] + np.arange(_LOAD)) % _COUNT
        subsets: NDArray[np.intp] = rng.permutation(_COUNT)[columns]
        return subsets

    return lambda: train(
        features,
        targets,
        draw_subsets,
        rounds=rounds,
        byzantine=np.arange(_BYZANTINE),
        trim=_TRIM,
        learning_rate=_STEP,
    )
