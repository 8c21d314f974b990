"""Round time and server memory with many devices and with large models."""

from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

import psutil

from benchmarks.bare_loop import bare_costs
from benchmarks.harness import Rows, WatchedServer, in_new_process, run
from benchmarks.problems import float32_problem

_Tables = dict[str, Any]

_PROCESSES = 4
_FLOAT64: _Tables = {"compressor": {"kind": "identity", "dtype": "float64"}}
_RANDOM = {"kind": "random-sparsification", "keep": 0.01}


def measure_many_devices() -> Rows:
    com_lad = {
        "coding": {"kind": "cyclic", "load": 3},
        "compressor": _RANDOM | {"keep": 0.3},
        "aggregator": {"kind": "trimmed-mean", "trim": 0.2},
    }
    yield "", "devices", "ms per round", "µs per device"
    for label, method in (
        ("mean, dense float64", _FLOAT64 | {"aggregator": {"kind": "mean"}}),
        ("Com-LAD, load 3, 30 % kept, trimmed mean", com_lad),
    ):
        for count in (100, 1000):
            tables = {
                "rounds": 30_000 // count,
                "devices": {"count": count},
                "problem": {"kind": "linear-regression", "dimension": 100},
                "step": {"learning_rate": 3e-7},
            }
            summary = run(tables | method, per_process=count // _PROCESSES)
            seconds = summary["wall_seconds"] / summary["rounds"]
            yield label, count, 1e3 * seconds, 1e6 * seconds / count


def measure_large_models() -> Rows:
    # The label, the number of devices, the number of parameters, and the method of each run.
    cases: list[tuple[str, int, int, _Tables]] = [
        ("dense float64", 4, 10**7, _FLOAT64 | {"rounds": 5}),
        ("1 % kept", 4, 10**7, {"compressor": _RANDOM}),
        ("1 % kept", 100, 10**6, {"compressor": _RANDOM}),
        ("1 % kept, 2 bits", 4, 10**7, _two_bits(_RANDOM)),
        ("1 % round-robin, 2 bits", 4, 10**7, _two_bits(_RANDOM | {"kind": "round-robin"})),
        ("dense, 2 bits", 4, 10**7, _two_bits() | {"rounds": 4}),
    ]
    yield "", "devices", "parameters", "s per round", "baseline, s", "server's peak, MB"
    for label, devices, dimension, method in cases:
        server = WatchedServer()
        tables = _experiment(devices, dimension) | method
        summary = run(tables, per_process=devices // _PROCESSES, server=server)
        seconds = mean(server.round_seconds[1:])

        # The baseline exchanges the same number of bytes per process and round.
        rounds = summary["rounds"]
        down = summary["bytes"]["down"]["message"] // rounds // _PROCESSES
        up = summary["bytes"]["up"]["message"] // rounds // _PROCESSES
        baseline = in_new_process(bare_costs, down, up, _PROCESSES, rounds - 1).seconds
        yield label, devices, dimension, seconds, baseline, server.peak_memory / 1e6


def measure_memory() -> Rows:
    dimension = 10**8
    if psutil.virtual_memory().available < 11 * 10**9:
        raise MemoryError("requires 11 GB of free memory")
    kind = f"{float32_problem.__file__}:Float32Quadratic"
    tables: _Tables = _experiment(8, dimension) | {
        "rounds": 2,
        "devices": {"count": 8, "tolerate": 2, "deadline_s": 600.0},
        "problem": {"kind": kind, "dimension": dimension},
        "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    }
    yield "", "second round, s", "server's peak, MB"
    with TemporaryDirectory(dir=".") as spool:  # /tmp may be in memory
        for label, method, options in (
            ("1 % kept", {"compressor": _RANDOM}, ()),
            ("dense", {}, ()),
            ("dense, `--spool`", {}, ("--spool", spool)),
        ):
            server = WatchedServer()
            server_options = ("--checkpoint-every=0", *options)
            run(tables | method, per_process=4, server=server, options=server_options)
            yield label, server.round_seconds[-1], server.peak_memory / 1e6


def _experiment(devices: int, dimension: int) -> _Tables:
    return {
        "rounds": 17,  # includes one round in which devices verify their copy of the model
        "devices": {"count": devices, "deadline_s": 600.0},
        "problem": {"kind": "quadratic", "dimension": dimension},
        "aggregator": {"kind": "trimmed-mean", "trim": devices // 4},
        "step": {"learning_rate": 0.1},
    }


def _two_bits(sparsifier: _Tables | None = None) -> _Tables:
    """The tables that quantize both directions to two bits, after an optional sparsifier."""
    quantizer = {"kind": "chunk-quantization", "bits": 2}
    return {
        "compressor": [sparsifier, quantizer] if sparsifier else quantizer,
        "estimator": {"kind": "plain", "biased": True},
        "downlink": {"bits": 2},
    }
