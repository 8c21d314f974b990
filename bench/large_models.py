"""Seconds of a round and memory of the server for models of up to 10^8 parameters."""

import subprocess
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import tomli_w

from bench.cluster import WatchedServer, round_seconds, run
from bench.loops import Traffic, rounds_per_second
from bench.page import Cell, Topic, commit_of, goal

__all__ = ["measure", "measure_few_bits", "measure_memory"]

_Tables = dict[str, Any]

_PROCESSES, _ROUNDS = 4, 16
_KEPT = {"kind": "random-sparsification", "keep": 0.01}
_SPARSE: _Tables = {"compressor": _KEPT}
_DIMENSION, _LARGEST = 10**7, 10**8
# Label, number of devices, Q, further tables, and the goals for time and memory.
_CASES: tuple[tuple[str, int, int, _Tables, float | None, float | None], ...] = (
    ("4 devices, 1 % kept", 4, _DIMENSION, _SPARSE, 1.3, 1.5),
    ("4 devices, dense float64", 4, _DIMENSION, {"rounds": 5}, None, 1.5),
    ("100 devices, 1 % kept", 100, _DIMENSION // 10, _SPARSE, None, None),
)
_BITS_GOAL, _BEYOND_MODEL_GOAL_MB = 0.2, 1000

_TEXT = f"""\
{_PROCESSES} device processes, a quadratic problem that is evaluated in every round, and the trimmed
mean. *time* is that of a round, without the first, divided by that of a bare gRPC loop which
exchanges the same bytes in chunks of 1 MiB, computes nothing and has the same settings of malloc.
*memory* is the server's peak, beyond what it needs while it waits for devices, divided by the size
of the model and of the replies of a round. Sparse steps are made in place, [until a round closes
while its model is still read](networks.md#memory). No checkpoints are written here. Of several runs
times are the median, and memory is the most."""

_BITS_TEXT = f"""\
The same {_PROCESSES} devices and {_DIMENSION:,} parameters, on loopback, where bytes cost least.
With 2 bits the values of replies have `chunk-quantization`, and `[downlink] bits = 2`. If each
device draws its own 1 %, the trimmed mean leaves few coordinates to send down; in turns it leaves
the whole 1 %. *time* is relative to the first row. The first round is left out."""

_MEMORY_TEXT = """\
8 devices in 2 processes, a model of 400 MB in float32, NNM + trimmed mean, and plain SGD. The rule
reads the replies part by part, where they were received. Dense ones have 3,200 MB, and NNM needs
all of them before it can mix any; with `comlad-server --spool DIR` they wait in files. The peak is
the whole resident memory of the server, without the system's cache of these files."""
# Of server and devices together.
_MEMORY_NEEDED = 11e9


def measure(quick: bool) -> Topic:
    """Compare time and memory with the least that the messages need."""
    rows: list[Sequence[Cell]] = []
    for label, devices, dimension, more, time_goal, memory_goal in _CASES[: 1 if quick else None]:
        repeat = 1 if quick or rows else 5
        runs = [_compare(devices, dimension, more) for _ in range(repeat)]
        numbers = [*zip(*runs, strict=True)]
        (seconds, time), (peak, memory) = map(median, numbers[:2]), map(max, numbers[2:])
        goals = goal(time, time_goal), goal(memory, memory_goal)
        rows.append((label, dimension, seconds, time, goals[0], peak, memory, goals[1]))
    columns = ("", "Q", "seconds per round", "time", "goal", "server's peak, MB", "memory", "goal")
    return Topic("Large models", _TEXT, columns, rows)


def measure_few_bits(quick: bool, baseline: Path | None = None) -> Topic:
    """Compare 2 bits both ways with floats, also with those of another interpreter's comlad."""
    with_goal = {
        "1 % kept, 2 bits both ways": _two_bits(_KEPT),
        "1 % in turns, 2 bits both ways": _two_bits({"kind": "round-robin", "keep": 0.01}),
    }
    cases = {
        "1 % kept, the whole model down": _SPARSE,
        **with_goal,
        "all coordinates, 2 bits both ways": _two_bits(None) | {"rounds": 4},
    }
    seconds = {}
    if baseline is not None:
        label = f"the build of {commit_of(baseline.parent)}: 1 % kept, the whole model down"
        seconds[label] = _seconds_of_build(baseline, _experiment(4, _DIMENSION) | _SPARSE)
    for label, more in cases.items():
        run(_experiment(4, _DIMENSION) | more, server=(server := WatchedServer()))
        seconds[label] = mean(server.round_seconds[1:])
    first = next(iter(seconds.values()))
    goals = dict.fromkeys(with_goal if baseline else (), _BITS_GOAL)
    rows = [
        (label, own, own / first, goal(own / first, goals.get(label)))
        for label, own in seconds.items()
    ]
    return Topic("Two bits both ways", _BITS_TEXT, ("", "seconds per round", "time", "goal"), rows)


def measure_memory(quick: bool) -> Topic:
    """Measure the server's peak with 10^8 parameters."""
    title, dimension = "A hundred million parameters", _LARGEST
    if psutil.virtual_memory().available < _MEMORY_NEEDED:
        return Topic(title, f"Not measured: needs {_MEMORY_NEEDED / 1e9:.0f} GB of memory.", (), ())
    kind = f"{Path(__file__).with_name('float32_problem.py')}:Float32Quadratic"
    tables: _Tables = _experiment(8, dimension) | {
        "rounds": 2,
        "problem": {"kind": kind, "dimension": dimension},
    }
    tables["aggregator"] = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}
    tables["devices"]["tolerate"] = 2
    rows = []
    with TemporaryDirectory(dir=".") as spool:  # the system's directory may be in memory
        for label, more, options in (
            ("1 % kept", _SPARSE, ()),
            ("dense", {}, ()),
            ("dense, `--spool`", {}, ("--spool", spool)),
        ):
            run(tables | more, 4, server := WatchedServer(), ("--checkpoint-every", "0", *options))
            peak = server.peak_memory / 1e6
            beyond = peak - 4 * dimension / 1e6
            verdict = goal(beyond, _BEYOND_MODEL_GOAL_MB)
            rows.append((label, server.round_seconds[-1], peak, beyond, verdict))
    columns = ("", "second round, s", "server's peak, MB", "beyond the model, MB", "goal")
    return Topic(title, _MEMORY_TEXT, columns, rows)


def _experiment(devices: int, dimension: int) -> _Tables:
    return {
        "name": "bench-large",
        "rounds": _ROUNDS,
        "devices": {"count": devices, "deadline_s": 600.0},
        "problem": {"kind": "quadratic", "dimension": dimension},
        "aggregator": {"kind": "trimmed-mean", "trim": devices // 4},
        "step": {"learning_rate": 0.1},
    }


def _two_bits(sparsifier: _Tables | None) -> _Tables:
    quantizer = {"kind": "chunk-quantization", "bits": 2}
    return {
        "rounds": 17,  # devices check their copy of the model in one of 16
        "compressor": quantizer if sparsifier is None else [sparsifier, quantizer],
        "estimator": {"kind": "plain", "biased": True},
        "downlink": {"bits": 2},
    }


def _compare(devices: int, dimension: int, more: _Tables) -> tuple[float, ...]:
    """Seconds of a round and MB of memory, each with its ratio to the least."""
    server = WatchedServer()
    summary = run(_experiment(devices, dimension) | more, devices // _PROCESSES, server)
    rounds, peak, seconds = summary["rounds"], server.peak_memory, mean(server.round_seconds[1:])
    down, up = (summary["bytes"][way]["message"] // (rounds * _PROCESSES) for way in ("down", "up"))
    return (
        seconds,
        seconds * rounds_per_second(Traffic(down, up, _PROCESSES), rounds - 1),
        peak / 1e6,
        (peak - server.idle_memory) / (8 * dimension + _PROCESSES * up),
    )


def _seconds_of_build(python: Path, tables: _Tables) -> float:
    with TemporaryDirectory() as directory:
        Path(directory, "large.toml").write_text(tomli_w.dumps(tables))
        words = ["run", "large.toml", "--engine", "processes", "--out", "out"]
        command = [str(python.absolute().with_name("comlad")), *words]
        subprocess.run(command, cwd=directory, check=True, stdout=subprocess.DEVNULL)
        return mean(round_seconds(Path(directory, "out"))[1:])
