"""Mutation testing: put small bugs into the product, and count those that the quick tests catch.

    PYTHONPATH=tests python -m support.tools.mutate --count 200 --seed 1
    PYTHONPATH=tests python -m support.tools.mutate ledger --tests tests/server/ledger

The tests are collected once, and run once to record their lines. Each mutant then runs in a forked
process, against the tests that reach it. No file is changed, so the programs that a test starts do
not contain the mutant, and neither do the values that are computed during an import. Run it from
the root of the repository, on Linux.

A survivor points to a missing test or to dead code, unless it behaves like the original.
equivalent_mutants/ lists those with a reason, and they are not counted.

mutmut 3.10 derives module names from paths, which fails with our five source folders. Neither it
nor cosmic-ray 8.9 drops statements.
"""

import argparse
import gc
import os
import pickle
import random
import signal
import sys
import time
import tomllib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from types import CodeType, FunctionType
from typing import IO, Any

import coverage
import hypothesis
import pytest
from _pytest.runner import runtestprotocol

from support.tools.mutations import Function, Mutant, mutants_of

AGGREGATION = "common/comlad/algorithms/aggregation"
SERVER = "server/comlad_server"
DEVICE = "device/comlad_device"
STUDY = "cli/comlad_cli/study"
# The code that keeps the promises of a run.
AREAS = {
    "ledger": [f"{SERVER}/ledger", f"{SERVER}/network/socket_counters"],
    "waiting": [f"{SERVER}/coordinator", f"{SERVER}/network/round_loop.py"],
    "audits": [f"{SERVER}/audit", f"{SERVER}/network/audits.py"],
    "state": [
        "common/comlad/rounds/states.py",
        "common/comlad/rounds/buffers.py",
        f"{DEVICE}/script/_anchors.py",
        f"{DEVICE}/script/_serialization.py",
        f"{DEVICE}/script/snapshots.py",
        f"{DEVICE}/script/_state.py",
        f"{DEVICE}/script/_undo.py",
        f"{DEVICE}/storage/kept_states.py",
        f"{DEVICE}/storage/state_files.py",
        f"{SERVER}/training/round.py",
        f"{SERVER}/training/snapshot.py",
        f"{SERVER}/storage/checkpoints.py",
    ],
    "host-files": [
        "deploy/comlad_deploy/device_files.py",
        "deploy/comlad_deploy/hosts/bundles.py",
        "deploy/comlad_deploy/hosts/files.py",
        "deploy/comlad_deploy/hosts/imports.py",
        "deploy/comlad_deploy/hosts/listed_files.py",
    ],
    "compressors": ["common/comlad/algorithms/compression"],
    "messages": [
        "common/comlad/wire",
        f"{DEVICE}/connection/round_decoder.py",
        f"{SERVER}/training/inbox.py",
        f"{SERVER}/training/replies.py",
    ],
    "history-filter": [
        f"{AGGREGATION}/_history_filter.py",
        f"{AGGREGATION}/_reweighting.py",
        f"{AGGREGATION}/_sketch.py",
    ],
    "study-tables": [
        f"{STUDY}/absences.py",
        f"{STUDY}/cells.py",
        f"{STUDY}/marks.py",
        f"{STUDY}/result_tables.py",
    ],
    "saved-model": [
        "common/comlad/system/run_directory.py",
        f"{DEVICE}/script/_late_weights.py",
        f"{DEVICE}/script/model/classification.py",
        f"{DEVICE}/script/model/frozen_copies.py",
        f"{DEVICE}/script/model/unsent.py",
        f"{SERVER}/storage/result_files.py",
    ],
}
EQUIVALENT_MUTANTS = Path(__file__).with_name("equivalent_mutants")
# Tests import these late, which each forked process would otherwise repeat.
SLOW_IMPORTS = ("torch", "torch._dynamo", "sklearn.datasets", "pandas", "matplotlib.figure")
# A test hangs if it needs this many times its recorded duration, plus the margin.
SLOWDOWN = 5
CPU_MARGIN_S = 2
WALL_MARGIN_S = 30


@dataclass(frozen=True)
class Recording:
    """A run of the tests without a mutant. Tests are named by their node ids."""

    seconds: dict[str, float]
    tests_by_line: dict[Path, dict[int, list[str]]]
    modules: set[str]


def main() -> None:
    parser = argparse.ArgumentParser(description="Count the mutants that the quick tests catch.")
    parser.add_argument("code", nargs="*", default=AREAS, help=f"paths, or {', '.join(AREAS)}")
    parser.add_argument("--tests", nargs="+", default=["tests"], help="the tests' paths")
    parser.add_argument("--count", type=int, help="the size of a random sample (default: all)")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the sample")
    parser.add_argument("--retry", type=Path, help="only try the survivors in this earlier output")
    parser.add_argument(
        "--seconds",
        type=float,
        default=20,
        help="a mutant survives once its tests have used this much CPU time (default: 20)",
    )
    arguments = parser.parse_args()

    mutants = [mutant for file in source_files(arguments.code) for mutant in mutants_of(file)]
    mutants = [mutant for mutant in mutants if mutant.name not in equivalents(mutant.file)]
    print(f"{len(mutants)} mutants, without those that are listed as equivalent", flush=True)
    if arguments.retry:
        mutants = survivors_in(arguments.retry, mutants)
    if arguments.count:
        mutants = random.Random(arguments.seed).sample(mutants, arguments.count)

    trials = Trials(mutants, arguments.seconds)
    with TemporaryDirectory() as directory:
        options = ["-qq", "--capture=no", "--assert=plain", "--tb=line", f"--basetemp={directory}"]
        options += ["-p", "no:cacheprovider", "-W", "ignore::pytest.PytestAssertRewriteWarning"]
        sys.exit(pytest.main([*options, *arguments.tests], plugins=[trials]))


def source_files(names: Sequence[str]) -> Iterator[Path]:
    for name in names:
        for path in map(Path, AREAS.get(name, [name])):
            yield from sorted(path.rglob("*.py")) if path.is_dir() else [path]


@cache
def equivalents(file: Path) -> dict[str, str]:
    """The names of a file's equivalent mutants, each with its reason."""
    reasons = {}
    for listing in EQUIVALENT_MUTANTS.glob("*.toml"):
        reasons.update(tomllib.loads(listing.read_text("utf-8")).get(file.as_posix(), {}))
    return reasons


def survivors_in(output: Path, mutants: list[Mutant]) -> list[Mutant]:
    """Select the mutants that an earlier run has missed. Their line numbers may have changed."""
    missed = set()
    for line in output.read_text("utf-8").splitlines():
        outcome, _, mutant = line.partition(" ")
        if outcome in ("SURVIVED", "UNTESTED"):
            file, _, name = mutant.split(":", maxsplit=2)
            missed.add((Path(file), name.strip()))
    return [mutant for mutant in mutants if (mutant.file, mutant.name) in missed]


class Trials:
    """The pytest plugin that runs the collected tests against each mutant."""

    def __init__(self, mutants: list[Mutant], seconds: float) -> None:
        self._mutants = mutants
        self._seconds = seconds
        self._files = {mutant.file for mutant in mutants}
        self._functions = functions_in(self._files)
        self._items: dict[str, pytest.Item] = {}
        self._catchers: dict[Function, set[str]] = defaultdict(set)

    def pytest_configure(self) -> None:
        phases = [hypothesis.Phase.explicit, hypothesis.Phase.generate]  # no shrinking
        hypothesis.settings.register_profile(
            "mutants", phases=phases, database=None, deadline=None, derandomize=True
        )
        hypothesis.settings.load_profile("mutants")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            return True  # pytest reports the errors of the collection

        self._items = {item.nodeid: item for item in session.items}
        self._set_up_session_fixtures(session.items)
        (recording,) = in_child_process(self._record)
        for name in recording.modules.intersection(SLOW_IMPORTS):
            import_module(name)

        caught = sum(self._is_caught(mutant, recording) for mutant in self._mutants)
        print(f"{caught} of {len(self._mutants)} mutants were caught")
        return True

    def _set_up_session_fixtures(self, items: list[pytest.Item]) -> None:
        """Run an empty test, so that each forked process inherits the automatic fixtures."""
        session = items[0].session
        empty = pytest.Function.from_parent(session, name="empty", callobj=lambda: None)
        runtestprotocol(empty, log=False, nextitem=items[0])

    def _record(self, report: Callable[[object], None]) -> None:
        """Report a `Recording` of the tests that pass."""
        paths = {file: str(file.resolve()) for file in self._files}
        tracer = coverage.Coverage(data_file=None, config_file=False, include=list(paths.values()))
        tracer.set_option("run:core", "ctrace")  # the default core cannot tell the tests apart
        seconds = {}
        with tracer.collect():
            for item, next_item in with_successors(list(self._items.values())):
                tracer.switch_context(item.nodeid)
                start = time.perf_counter()
                if passes(item, next_item):
                    seconds[item.nodeid] = time.perf_counter() - start

        data = tracer.get_data()
        tests_by_line = {file: dict(data.contexts_by_lineno(paths[file])) for file in paths}
        report(Recording(seconds, tests_by_line, modules=set(sys.modules)))

    def _is_caught(self, mutant: Mutant, recording: Recording) -> bool:
        """Try a mutant, and print the outcome."""
        tests = self._tests_of(mutant, recording)
        if not tests:
            print("UNTESTED", mutant, flush=True)
            return False

        while catcher := self._first_failure(tests, recording, mutant):
            # A test may also have failed by chance, or because of the tests before it.
            fails_again = self._first_failure([catcher], recording, mutant)
            if fails_again and not self._first_failure([catcher], recording, mutant=None):
                self._catchers[mutant.function].add(catcher)
                print("caught", mutant, "| by", catcher, flush=True)
                return True
            tests.remove(catcher)

        print("SURVIVED", mutant, flush=True)
        return False

    def _tests_of(self, mutant: Mutant, recording: Recording) -> list[str]:
        """The tests that reach a mutant, starting with those that may catch it at a low cost."""
        tests_by_line = recording.tests_by_line[mutant.file]
        reaching = {test for line in mutant.lines for test in tests_by_line.get(line, ())}

        # The cases of a parametrized test are alike, so each one counts the cost of those before.
        total_seconds = defaultdict[str, float](float)
        cost = {}
        for test in sorted(reaching & recording.seconds.keys()):
            test_function, _, _ = test.partition("[")
            total_seconds[test_function] += recording.seconds[test]
            cost[test] = total_seconds[test_function]
            if test in self._catchers[mutant.function]:
                cost[test] = recording.seconds[test] / 100
        return sorted(cost, key=cost.__getitem__)

    def _first_failure(
        self, tests: list[str], recording: Recording, mutant: Mutant | None
    ) -> str | None:
        """The first test that fails, hangs or crashes, or None."""

        def run(report: Callable[[object], None]) -> None:
            if mutant:
                apply(mutant, self._functions[mutant.file])
            for item, next_item in with_successors([self._items[test] for test in tests]):
                report(item.nodeid)
                allowed_s = SLOWDOWN * recording.seconds[item.nodeid]
                signal.setitimer(signal.ITIMER_PROF, allowed_s + CPU_MARGIN_S)
                signal.setitimer(signal.ITIMER_REAL, allowed_s + WALL_MARGIN_S)
                if not passes(item, next_item):
                    return
                if time.process_time() > self._seconds:
                    break
            report(None)

        last_started: str | None = in_child_process(run)[-1]
        return last_started


def passes(item: pytest.Item, next_item: pytest.Item | None) -> bool:
    reports = runtestprotocol(item, log=False, nextitem=next_item)
    return all(report.passed for report in reports)


def with_successors(items: list[pytest.Item]) -> Iterator[tuple[pytest.Item, pytest.Item | None]]:
    """pytest keeps the fixtures that the next test shares."""
    for position, item in enumerate(items, start=1):
        yield item, items[position] if position < len(items) else None


def functions_in(files: set[Path]) -> dict[Path, list[FunctionType]]:
    """Import the files, and find their functions, including those inside decorators."""
    by_path: dict[str, Path] = {}
    for file in files:
        module = import_module(".".join(file.with_suffix("").parts[1:]).removesuffix(".__init__"))
        assert module.__file__ is not None
        if not file.samefile(module.__file__):
            sys.exit(f"Python imports {module.__file__} instead of {file}; set PYTHONPATH")
        by_path[module.__file__] = file

    functions = defaultdict(list)
    for candidate in gc.get_objects():
        if type(candidate) is FunctionType and candidate.__code__.co_filename in by_path:
            functions[by_path[candidate.__code__.co_filename]].append(candidate)
    return functions


def apply(mutant: Mutant, functions: list[FunctionType]) -> None:
    """Replace the code of the mutant's function, which also reaches all references to it."""
    definition = mutant.function
    first_line = min(node.lineno for node in [definition, *definition.decorator_list])

    def is_target(code: CodeType) -> bool:
        return code.co_name == definition.name and code.co_firstlineno == first_line

    module = compile(mutant.source(), mutant.file.resolve(), "exec")
    (mutated,) = filter(is_target, nested_code(module))
    for function in functions:
        if is_target(function.__code__):
            # A dropped call of super() would otherwise change the number of free variables.
            function.__code__ = mutated.replace(co_freevars=function.__code__.co_freevars)


def nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from nested_code(constant)


def in_child_process(work: Callable[[Callable[[object], None]], None]) -> list[Any]:
    """Run `work` silently in a forked process, and return the values that it has reported."""
    with TemporaryFile(buffering=0) as reports:
        child = os.fork()
        if child == 0:
            try:
                os.setsid()
                silence()
                work(lambda value: pickle.dump(value, reports))
            finally:
                os._exit(0)

        try:
            os.waitpid(child, 0)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)  # the programs that its tests have started
        reports.seek(0)
        return list(unpickle_all(reports))


def silence() -> None:
    nowhere = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(nowhere, descriptor)


def unpickle_all(file: IO[bytes]) -> Iterator[Any]:
    with suppress(EOFError):
        while True:
            yield pickle.load(file)


if __name__ == "__main__":
    main()
