"""Run the experiments of a study, on the cores of this machine or of a cluster."""

import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Lock, Thread, local
from types import ModuleType
from typing import Any

from threadpoolctl import threadpool_limits

from comlad.config import invalid
from comlad.errors import ComladError, ConfigError, RoundError, describe_exception
from comlad.experiment import (
    Prepared,
    experiment_warnings,
    prepare,
    read_experiment,
    run_warnings,
    with_device_data,
)
from comlad.process.allocator import keep_freed_memory, skip_collection_at_exit
from comlad.process.cores import usable_cores
from comlad.session import Simulation
from comlad_deploy.networks import Network, shaped_network
from comlad_deploy.processes import process_count
from comlad_lab.run import run_prepared
from comlad_lab.study._file import Links
from comlad_lab.study._run_result import (
    Evaluation,
    RunResult,
    payload_bits,
    read_run,
    result_key,
    result_of,
)


@dataclass(frozen=True, slots=True)
class Job:
    """A run to compute.

    Args:
        key: `result_key` of the experiment.
        name: For the progress.
        tables: The experiment.
        directory: Where relative paths in it start.
        engine: "inprocess" or "processes".
        links: The links of the device processes.
        data: The devices' own data.
        out: Where the files of a networked run are kept; None: they are not.
    """

    key: str
    name: str
    tables: Mapping[str, Any]
    directory: Path
    engine: str
    links: Links = field(default_factory=Links)
    data: str | None = None
    out: Path | None = None

    def prepare(self) -> Prepared:
        """Load the data; raises ConfigError if the run cannot begin."""
        prepared = prepare(read_experiment(self.tables, self.directory))
        if self.data is not None:
            prepared = with_device_data(prepared, self.data)
        prepared.check_device_data()
        prepared.check_weights()
        return prepared


Submit = Callable[[Job], "Future[RunResult]"]

_MAIN_LOCK = Lock()


def compute(job: Job) -> RunResult:
    """Run an experiment; if it fails, the result says why."""
    try:
        experiment = read_experiment(job.tables, job.directory)
        if result_key(experiment, job.engine, job.links, job.data) != job.key:
            raise ConfigError("a file of the experiment or comlad itself differs from the study's")
        prepared = job.prepare()
        if job.engine == "processes":
            result = _run_over_network(prepared, job.links, job.out)
        else:
            result = _simulate(prepared)
        shown = experiment_warnings(prepared.experiment)  # before the study's first run
        warnings = [w for w in (*run_warnings(prepared), *result.warnings) if w not in shown]
        return replace(result, bits=payload_bits(prepared, result), warnings=warnings)
    except ComladError as error:
        return RunResult(failure=str(error))
    except Exception as error:  # for instance of a person's own rule
        return RunResult(failure=describe_exception(error))


def _simulate(prepared: Prepared) -> RunResult:
    with threadpool_limits(1):  # the number of BLAS threads changes the last bits
        simulation = Simulation(prepared)
        session, evaluations = simulation.session, []
        try:
            while not session.is_over:
                started = time.perf_counter()
                closed = simulation.run_round()
                seconds = time.perf_counter() - started
                if simulation.record(closed, seconds).metrics:
                    evaluations.append(Evaluation.of(session.totals))
        except RoundError as error:
            session.failure = str(error)
        return result_of(session.summary("inprocess", 0.0, {}), evaluations)


def _run_over_network(prepared: Prepared, links: Links, out: Path | None) -> RunResult:
    network: AbstractContextManager[Network | None] = nullcontext()
    if links.need_namespaces:
        count = process_count(prepared.experiment)
        network = shaped_network(count, links.uplink, links.downlink)
    with TemporaryDirectory() as scratch, network as joined:
        directory = out or Path(scratch)
        # The directory is named after the job, which runs only if it has no stored result.
        run_prepared(
            prepared, directory, "processes", 1, lambda _: None, network=joined, overwrite=True
        )
        return read_run(directory)[1]


def run_jobs(submit: Submit, jobs: Sequence[Job], done: Callable[[Job, RunResult], None]) -> None:
    """Run all jobs; `done` is called with each result as soon as it is there."""
    futures = {submit(job): job for job in jobs}
    for future in as_completed(futures):
        try:
            result = future.result()
        except Exception as error:  # for instance of a cluster whose workers died
            result = RunResult(failure=f"{type(error).__name__}: {error}")
        done(futures.pop(future), result)


@contextmanager
def worker_processes(count: int) -> Iterator[Submit]:
    """Processes on this machine; they end at once if the block is left by an exception."""
    workers = _Workers(count)
    threads = ThreadPoolExecutor(count)  # each with a process of its own
    try:
        yield lambda job: threads.submit(workers.compute, job)
    except BaseException:
        workers.terminate()
        raise
    finally:
        threads.shutdown(cancel_futures=True)
        workers.shutdown()


class _Workers:
    """One worker process for each thread that calls `compute`.

    Not one pool for all: if a process dies, that fails every job of its pool. The processes share
    the cores evenly, so that threads of one do not slow down another.

    Args:
        count: The number of processes.
    """

    def __init__(self, count: int) -> None:
        cores = usable_cores()
        self._shares = iter([cores[i::count] or [cores[i % len(cores)]] for i in range(count)])
        self._own = local()
        self._pools: list[ProcessPoolExecutor] = []
        self._is_terminated = False
        self._foreign = set(multiprocessing.active_children())  # of a caller of `comlad.study`

    def compute(self, job: Job) -> RunResult:
        """Run a job in the thread's process; if that dies, once more in a new one."""
        for _ in range(2):
            try:
                with _main_hidden():  # the first job of a pool starts its process
                    future = self._pool().submit(compute, job)
                return future.result()
            except BrokenProcessPool:
                del self._own.pool
                if self._is_terminated:
                    break
        return RunResult(failure="the process died twice, for instance of too little memory")

    def terminate(self) -> None:
        self._is_terminated = True
        for process in set(multiprocessing.active_children()) - self._foreign:
            process.terminate()

    def shutdown(self) -> None:
        for pool in self._pools:
            pool.shutdown()

    def _pool(self) -> ProcessPoolExecutor:
        if not hasattr(self._own, "cores"):
            self._own.cores = next(self._shares)
        if not hasattr(self._own, "pool"):
            context = multiprocessing.get_context("spawn")  # threads do not survive a fork
            self._own.pool = ProcessPoolExecutor(1, context, _begin, (self._own.cores,))
            self._pools.append(self._own.pool)
        pool: ProcessPoolExecutor = self._own.pool
        return pool


@contextmanager
def _main_hidden() -> Iterator[None]:
    """Keep new processes from running the main script, which may call `comlad.study` unguarded."""
    with _MAIN_LOCK:
        main, sys.modules["__main__"] = sys.modules["__main__"], ModuleType("__main__")
        try:
            yield
        finally:
            sys.modules["__main__"] = main


def _begin(cores: Sequence[int]) -> None:
    """Keep a worker on its cores, let it end with its parent, and leave Ctrl-C to the parent."""
    if hasattr(os, "sched_setaffinity"):  # not everywhere
        os.sched_setaffinity(0, cores)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    skip_collection_at_exit()
    keep_freed_memory()
    Thread(target=_end_with_parent, daemon=True).start()


def _end_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    while True:  # the first signal may only end the server and the devices of a run
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(0.5)


@contextmanager
def dask_cluster(address: str) -> Iterator[Submit]:
    """The workers of a Dask cluster, on which comlad must be installed.

    Args:
        address: dask://HOST:PORT, of the scheduler.

    Raises:
        ConfigError: The address is malformed, Dask is not installed, or no scheduler responds.
    """
    scheme, _, scheduler = address.partition("://")
    if scheme != "dask" or ":" not in scheduler:
        raise invalid("--on", address, "must be dask://HOST:PORT, the address of a scheduler")
    try:
        from distributed import Client
    except ImportError as error:
        requirement = "needs Dask, which is not installed: pip install 'comlad[dask]'"
        raise invalid("--on", address, requirement) from error
    try:
        client = Client(f"tcp://{scheduler}", timeout="10s", set_as_default=False)
    except OSError as error:
        raise invalid("--on", address, f"must be a running scheduler ({error})") from error
    with client:
        executor = client.get_executor(pure=False)
        try:
            yield lambda job: executor.submit(_compute_in_thread, job)
        finally:
            executor.shutdown(wait=False)  # cancels what is left after an exception


def _compute_in_thread(job: Job) -> RunResult:
    """Run a job in one of the threads of a Dask worker."""
    threadpool_limits(1)  # for good: `_simulate` would restore it while other threads compute
    return compute(job)
