"""`comlad study --on dask://…` with a scheduler and two workers, of which one is killed."""

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.cluster import PATIENCE_S, comlad, free_address, wait_until
from support.study_samples import GATE, written

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        find_spec("distributed") is None,
        reason="NOT TESTED: a Dask cluster. pip install distributed",
    ),
]
SEEDS = 6


@contextmanager
def dask(log: Path, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Start a Dask process that writes its output to `log`."""
    with (
        log.open("w") as output,
        subprocess.Popen(
            [sys.executable, "-m", "dask", *arguments], stdout=output, stderr=output, text=True
        ) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def test_runs_of_a_worker_that_dies_go_to_the_others(tmp_path: Path) -> None:
    (tmp_path / "gate.py").write_text(GATE)
    study = written(tmp_path, seeds=SEEDS)
    study.write_text(study.read_text().replace('"mean"', '"gate.py:Gate"'))
    host, _, port = free_address().partition(":")
    with ExitStack() as stack:
        scheduler = ("scheduler", "--host", host, "--port", port, "--no-dashboard")
        stack.enter_context(dask(tmp_path / "scheduler.log", *scheduler))
        options = ("--nthreads", "1", "--no-nanny", "--no-dashboard", "--local-directory")
        workers = [
            stack.enter_context(
                dask(
                    tmp_path / f"{name}.log",
                    *("worker", f"tcp://{host}:{port}", *options, str(tmp_path / name)),
                )
            )
            for name in ("a", "b")
        ]
        process = stack.enter_context(
            subprocess.Popen(
                comlad("study", study, "--out", tmp_path / "out", "--on", f"dask://{host}:{port}"),
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
        )
        stack.callback(process.kill)
        wait_until(
            lambda: all((tmp_path / f"waiting-{worker.pid}").exists() for worker in workers),
            "a run on each worker",
        )

        workers[0].kill()
        workers[0].wait()
        (tmp_path / "open").touch()

        _, errors = process.communicate(timeout=PATIENCE_S)

    assert process.returncode == 0, errors
    progress = [line for line in errors.splitlines() if not line.startswith("comlad:")]
    reported = Counter(line.partition(":")[0].split()[-1] for line in progress)
    assert reported == {str(seed): 1 for seed in range(SEEDS)}
    runs = json.loads((tmp_path / "out" / "results.json").read_text("utf-8"))["runs"]
    assert [(run["seed"], run["failure"]) for run in runs] == [
        (seed, None) for seed in range(SEEDS)
    ]
    assert len(list((tmp_path / "out" / "runs").iterdir())) == SEEDS
