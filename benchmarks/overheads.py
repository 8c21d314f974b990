"""The overheads of the papers' methods, and the gains from reusing memory.

Gradients cost almost nothing here, so the figures show the cost of comlad and gRPC alone.
"""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np

from benchmarks.harness import Rows, median_seconds
from benchmarks.problems import float32_problem
from benchmarks.round_costs import RoundCosts, round_costs
from comlad.algorithms.compression import Draws, RandomSparsification
from comlad.rng import keyed_generator
from comlad.system.allocator import keep_freed_memory

_Tables = dict[str, Any]

_REPEATS = 3
_NNM = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}
# Python runs one of these at the start of every process, as `sitecustomize`.
_WITHOUT_POOL = """
from comlad.arrays import memory
take_block = memory._take_block
def take_new_block(size):
    memory.empty_pool()
    return take_block(size)
memory._take_block = take_new_block
"""
_WITHOUT_MALLOPT = """
from comlad.system import allocator
allocator._mallopt = lambda parameter, value: None
"""


def measure_overheads() -> Rows:
    yield "", "relative to", "devices", "parameters", "ratio", "target"
    for size in ((3, 24_000_000), (5, 6_000_000)):
        cells = _against(com_lad_device_ratio(*size), target=2.0)
        yield "CPU time of a Com-LAD device", "no compression", *size, *cells

    for size in ((6, 9_000_000), (3, 14_000_000)):
        server, device = byz_dm21_memory_ratios(*size)
        yield "memory of a Byz-DM21 device", "5 models", *size, *_against(device, target=2.3)
        yield "memory of a Byz-DM21 server", "N + 2 models", *size, *_against(server, target=2.4)

    for size in ((30, 1_000_000), (14, 3_000_000)):
        cells = _against(nnm_server_ratio(*size), target=1.8)
        yield "server CPU time, NNM + trimmed mean", "the mean", *size, *cells


def _against(ratio: float, target: float) -> tuple[float, str]:
    """The table cells of a ratio and of its upper limit."""
    return ratio, str(target) if ratio <= target else f"**{target}, missed**"


def com_lad_device_ratio(devices: int, dimension: int) -> float:
    """A Com-LAD device's CPU time, divided by that of the same job without compression."""
    tables = _experiment(devices, dimension, rounds=6) | {"preset": "com-lad"}
    dense = tables | {"preset": "lad"}
    _, device = _cpu_ratios(lambda: round_costs(tables), lambda: round_costs(dense))
    return device


def byz_dm21_memory_ratios(devices: int, dimension: int) -> tuple[float, float]:
    """The peak memory of server and device, less that of a tiny run, divided by their minimum."""
    idle, loaded = (
        round_costs(_experiment(devices, size, rounds) | {"preset": "byz-dm21"})
        # The server reports only a few rounds per second, so the tiny run needs many.
        for size, rounds in ((1000, 300), (dimension, 5))
    )
    model_bytes = 4 * dimension
    server_floor = (devices + 2) * model_bytes  # the estimates, the model and the aggregate
    device_floor = 5 * model_bytes  # the state of three vectors, the model and a gradient
    server = loaded.server.peak_bytes - idle.server.peak_bytes
    device = loaded.device.peak_bytes - idle.device.peak_bytes
    return server / server_floor, device / device_floor


def nnm_server_ratio(devices: int, dimension: int) -> float:
    """The server's CPU time with NNM and the trimmed mean, divided by that with the mean."""
    tables = _experiment(devices, dimension, rounds=10)
    tables["devices"] = {"count": devices, "byzantine": 3 * devices // 10, "deadline_s": 600.0}
    tables["attack"] = {"kind": "sign-flip"}
    tables["problem"]["is_iid"] = True
    tables["compressor"] = {"kind": "random-sparsification", "keep": 0.3}

    def costs(aggregator: _Tables) -> RoundCosts:
        return round_costs(tables | {"aggregator": aggregator}, per_process=devices)

    server, _ = _cpu_ratios(lambda: costs(_NNM), lambda: costs({"kind": "mean"}))
    return server


def measure_masks() -> Rows:
    keep_freed_memory()  # as on a device
    yield "parameters", "1% kept", "30% kept", "30% kept, numpy"
    for dimension in (1_000_000, 2_000_000, 10_000_000, 100_000_000):
        seconds = median_seconds(_mask_draws(dimension), repeat=5)
        yield dimension, *(1e9 * each / dimension for each in seconds)


def _mask_draws(dimension: int) -> list[Callable[[], object]]:
    """Functions that draw ascending indices: with comlad for two fractions, and with numpy."""
    rng = keyed_generator(bytes(16))
    draws = Draws(lambda: rng)

    def with_numpy() -> object:
        indices = rng.choice(dimension, round(0.3 * dimension), replace=False, shuffle=False)
        return np.sort(indices.astype(np.uint32))

    sparsifiers = (RandomSparsification(0.01), RandomSparsification(0.3))
    return [*(partial(each.draw_indices, dimension, draws) for each in sparsifiers), with_numpy]


def measure_memory_reuse() -> Rows:
    yield "switched off", "aggregator", "devices", "parameters", "server", "device"
    for label, code, aggregator, devices, dimension, rounds in (
        ("array pool", _WITHOUT_POOL, "mean", 4, 12_000_000, 8),
        ("array pool", _WITHOUT_POOL, "NNM + trimmed mean", 4, 12_000_000, 6),
        ("malloc settings", _WITHOUT_MALLOPT, "mean", 14, 431_080, 40),
        ("malloc settings", _WITHOUT_MALLOPT, "NNM + trimmed mean", 14, 431_080, 40),
    ):
        tables = _experiment(devices, dimension, rounds)
        tables["aggregator"] = {"kind": "mean"} if aggregator == "mean" else _NNM
        yield label, aggregator, devices, dimension, *_slowdowns(tables, code)


def _slowdowns(tables: _Tables, code: str) -> tuple[float, float]:
    """The factors by which some start-up code raises the CPU time of server and device."""
    per_process = tables["devices"]["count"] // 2

    def costs_after_code() -> RoundCosts:
        with TemporaryDirectory() as directory, patch.dict(os.environ, PYTHONPATH=directory):
            Path(directory, "sitecustomize.py").write_text(code)
            return round_costs(tables, per_process)

    return _cpu_ratios(costs_after_code, lambda: round_costs(tables, per_process))


def _cpu_ratios(
    measure: Callable[[], RoundCosts], baseline: Callable[[], RoundCosts]
) -> tuple[float, float]:
    """The median ratio of CPU times for the server and for a device. The runs alternate."""
    pairs = [(measure(), baseline()) for _ in range(_REPEATS)]
    server = median(costs.server.cpu_seconds / base.server.cpu_seconds for costs, base in pairs)
    device = median(costs.device.cpu_seconds / base.device.cpu_seconds for costs, base in pairs)
    return server, device


def _experiment(devices: int, dimension: int, rounds: int) -> _Tables:
    return {
        "rounds": rounds,
        "devices": {"count": devices, "tolerate": 1, "deadline_s": 600.0},
        "problem": {"kind": f"{float32_problem.__file__}:Float32Quadratic", "dimension": dimension},
        "step": {"learning_rate": 0.001},
        "evaluation": {"every": 10**6},
    }
