"""The library is fork-safe, and leaves the settings of its host process unchanged."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.central

PRELUDE = """
import gc, logging, os, random, resource, signal, sys
import numpy as np
import comlad

NUMPY = {"rounds": 2, "devices": {"count": 3}, "step": {"learning_rate": 0.01}}
NUMPY["problem"] = {"kind": "quadratic"}
TORCH = NUMPY | {"problem": {"kind": "torch", "model": "./net.py:net", "data": "digits"}}
STUDY = {"name": "s", "seeds": 1, "experiment": NUMPY, "axis": {"method": {"a": {}}}}
VECTORS = np.random.default_rng(0).random((10, 500_000), np.float32)


def run(experiment, **changes):
    return comlad.run(experiment, changes, progress=False).summary["model_sha256"]


def assert_same_after_fork(call):
    expected = call()
    if (child := os.fork()) == 0:
        signal.alarm(90)
        os._exit(0 if np.array_equal(call(), expected) else 1)
    assert os.waitpid(child, 0)[1] == 0


def settings():
    from threadpoolctl import threadpool_info

    root = logging.getLogger()
    return {
        "environment": dict(os.environ),
        "signals": [signal.getsignal(number) for number in signal.valid_signals()],
        "gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()),
        "logging": (root.level, list(root.handlers)),
        "threads": sorted((x["filepath"], x["num_threads"]) for x in threadpool_info()),
        "random": (random.getstate(), np.random.get_state()[1].tolist(), np.geterr()),
        "places": (os.getcwd(), list(sys.path), sys.modules["__main__"]),
        "limits": (resource.getrlimit(resource.RLIMIT_NOFILE), os.nice(0)),
    }
"""

# Wide enough for PyTorch to use OpenMP.
NET = """
from torch import nn

def net():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 1024), nn.Dropout(), nn.Linear(1024, 10))
"""


def check(script: str, directory: Path) -> None:
    (directory / "net.py").write_text(NET)
    environment = {k: v for k, v in os.environ.items() if not k.endswith("_NUM_THREADS")}
    command = [sys.executable, "-c", PRELUDE + script]
    done = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, timeout=240, check=False
    )
    assert done.returncode == 0, done.stderr.decode()


@pytest.mark.long
def test_numpy_calls_work_in_a_forked_child(tmp_path: Path) -> None:
    script = """
assert_same_after_fork(lambda: comlad.aggregate(VECTORS, "trimmed-mean", f=2))
assert_same_after_fork(lambda: comlad.attack(VECTORS, "alie", f=2, z=1.5))
assert_same_after_fork(lambda: run(NUMPY))
"""
    check(script, tmp_path)


@pytest.mark.long
def test_studies_work_in_a_forked_child(tmp_path: Path) -> None:
    script = """
study = lambda: comlad.study(STUDY, out=str(os.getpid()), jobs=1, progress=False)
assert_same_after_fork(lambda: study() is not None)
"""
    check(script, tmp_path)


@pytest.mark.long
@pytest.mark.torch
def test_pytorch_runs_work_in_a_forked_child_and_keep_its_settings(tmp_path: Path) -> None:
    script = """
from concurrent.futures import ThreadPoolExecutor
import torch

def torch_settings():
    in_new_thread = ThreadPoolExecutor(1).submit(torch.get_num_threads).result()
    return torch.get_num_threads(), in_new_thread, torch.get_rng_state().tolist()

torch.set_num_threads(3)
before = torch_settings()
assert_same_after_fork(lambda: run(TORCH))
assert_same_after_fork(lambda: run(TORCH, **{"problem.all_cores": True}))
assert torch_settings() == before, (torch_settings()[:2], before[:2])
"""
    check(script, tmp_path)


@pytest.mark.long
def test_calls_change_no_settings(tmp_path: Path) -> None:
    script = """
import matplotlib, rich.style, scipy.stats  # importing them has effects of its own

before, style = settings(), dict.copy(matplotlib.rcParams)
comlad.aggregate(VECTORS, "trimmed-mean", f=2)
run(NUMPY)
comlad.run(NUMPY, engine="processes", progress=False)
comlad.study(STUDY, jobs=1, progress=False)
after = settings()
assert not (changed := [name for name in before if before[name] != after[name]]), changed
assert dict.copy(matplotlib.rcParams) == style
"""
    check(script, tmp_path)


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="requires glibc")
def test_freed_memory_is_returned_after_a_run(tmp_path: Path) -> None:
    script = """
import psutil

run(NUMPY)
before = psutil.Process().memory_info().rss
arrays = [np.ones(2**20) for _ in range(40)]
del arrays
assert psutil.Process().memory_info().rss - before < 100 * 2**20
"""
    check(script, tmp_path)
