"""Computing and caching the runs of a study."""

import multiprocessing
import subprocess
import sys
import tomllib
from collections.abc import Mapping
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import MagicMock

import pytest
from support.cluster import PATIENCE_S
from support.expected_errors import raises
from support.study_samples import (
    AXES,
    EXPERIMENT,
    made_up,
    result,
    run_study,
    study_of,
    thread,
    written,
)

from comlad.errors import Notice
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.study import runner, workers
from comlad_cli.study.command import complete_study
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.run_result import RunResult, load_result, result_key, save_result, to_json
from comlad_cli.study.runner import RunOptions
from comlad_cli.study.workers import RunJob, compute, run_jobs, worker_processes

# An aggregator that kills the first process that calls it.
FATAL_ONCE = """
import os
from dataclasses import dataclass
from pathlib import Path

@dataclass(frozen=True)
class FatalOnce:
    def shortfall(self, n, f):
        pass

    def __call__(self, vectors, context):
        died = Path(__file__).with_name("died")
        if not died.exists():
            died.touch()
            os._exit(1)
        return vectors.mean(axis=0)
"""
TABLES = tomllib.loads(EXPERIMENT)["experiment"]


def job(tables: Mapping[str, Any], engine: str = "inprocess") -> RunJob:
    key = result_key(read_experiment(tables), engine)
    return RunJob(key, "", tables, engine)


@pytest.fixture
def one_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "worker_processes", thread)


def test_bits_are_those_of_devices_that_take_part() -> None:
    devices = TABLES["devices"]
    all_devices, one = (
        compute(job(TABLES | {"devices": devices | {"per_round": count}}))
        for count in (devices["count"], 1)
    )

    assert all_devices.bits == one.bits


@pytest.mark.long
@pytest.mark.integration
def test_both_engines_give_the_same_model() -> None:
    tables = {**TABLES, "devices": {"count": 3, "byzantine": 1}}
    result = compute(job(tables, "inprocess"))
    networked = compute(job(tables, "processes"))

    assert result.failure is None
    assert result.model_sha256 == networked.model_sha256
    assert (result.rounds, result.uplink) == (networked.rounds, networked.uplink)
    assert result.metrics == networked.metrics
    assert "tcp" not in result.bytes["up"]


def test_prints_each_kind_of_warning_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def outcome(rule: str, load: str, seed: int) -> RunResult:
        notices = [Notice("shared", "it is shared")]
        if rule == "median":
            notices += [Notice("rose", f"it rose by {seed}"), Notice("rose", "it rose again")]
        if (rule, load, seed) == ("median", "d = 2", 1):
            notices.append(Notice("rare", "it is rare"))
        return RunResult(notices=notices)

    made_up(study_of(tmp_path, AXES), outcome).log_warnings(tmp_path)

    assert caplog.messages == [
        'mean, d = 1: seed 0: it is shared (affected variants: "mean, d = 1", "mean, d = 2", '
        '"median, d = 1" and 1 more)',
        'median, d = 1: seed 0: it rose by 0 (affected variants: "median, d = 1", "median, d = 2")',
        'median, d = 2: seed 1: it is rare (affected variants: "median, d = 2")',
    ]


def test_a_diverging_run_ends_with_its_reason() -> None:
    found = compute(job({**TABLES, "step": {"learning_rate": 1e200}}))

    assert found.has_begun
    assert "diverged" in (found.failure or "")


def test_refuses_to_run_another_experiment_than_planned() -> None:
    planned = job(TABLES)

    found = compute(RunJob(planned.key, "", {**TABLES, "rounds": 5}, "inprocess"))

    assert not found.has_begun
    assert found.failure is not None


class TestKey:
    def test_depends_on_all_that_decides_the_result(self) -> None:
        experiment = read_experiment(TABLES)
        keys = {
            result_key(experiment, "inprocess"),
            result_key(experiment, "processes"),
            result_key(read_experiment({**TABLES, "network": {"uplink": "1mbit"}}), "processes"),
            result_key(read_experiment({**TABLES, "seed": 1}), "inprocess"),
        }

        assert len(keys) == 4

    def test_does_not_depend_on_the_name(self) -> None:
        assert job({**TABLES, "name": "a"}).key == job({**TABLES, "name": "b"}).key

    def test_depends_on_the_text_of_files_and_not_on_their_directory(self, tmp_path: Path) -> None:
        keys = []
        for name, text in (("a", FATAL_ONCE), ("b", FATAL_ONCE), ("c", f"{FATAL_ONCE}\n")):
            (tmp_path / name).mkdir()
            (tmp_path / name / "own.py").write_text(text)
            kind = f"{tmp_path}/{name}/own.py:FatalOnce"
            keys.append(job({**TABLES, "aggregator": {"kind": kind}}).key)

        assert keys[0] == keys[1] != keys[2]


class TestCache:
    def test_gives_back_what_is_not_finite(self, tmp_path: Path) -> None:
        found = compute(job({**TABLES, "step": {"learning_rate": 1e200}}))

        save_result(tmp_path / "key.json", TABLES, found)

        kept = load_result(tmp_path / "key.json")
        assert kept is not None
        assert repr(kept.metrics) == repr(found.metrics)
        assert to_json(kept) == to_json(found)

    def test_ignores_files_that_are_incomplete(self, tmp_path: Path) -> None:
        file = tmp_path / "key.json"
        save_result(file, TABLES, result(loss=[9, 1]))

        file.write_text(file.read_text()[:-20])

        assert load_result(file) is None


@pytest.mark.usefixtures("one_process")
class TestRunner:
    @pytest.mark.usefixtures("no_figures")
    def test_computes_no_run_twice(self, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
        path = written(tmp_path, AXES)
        out = tmp_path / "out"
        run_study(path, out, shard="1/3")
        first = sorted((out / "runs").iterdir())
        assert 0 < len(first) < 8  # 4 variants × 2 seeds
        assert "shards" in capfd.readouterr().out
        times = [file.stat().st_mtime_ns for file in first]

        for shard in ("2/3", "3/3"):
            run_study(path, out, shard=shard)

        assert [file.stat().st_mtime_ns for file in first] == times
        assert len(list((out / "runs").iterdir())) == 8
        assert (out / "table.md").exists()
        run_study(path, out, dry_run=True)
        assert "8 runs, 8 finished" in capfd.readouterr().out

    def test_runs_equal_variants_once(self, tmp_path: Path) -> None:
        axis = '[axis.rule]\n"default" = {}\n"plain" = { estimator = { kind = "plain" } }\n'

        results = self.complete(tmp_path, axis)

        assert len(list((tmp_path / "out" / "runs").iterdir())) == 2
        default, plain = results.runs.values()
        assert default == plain

    def test_a_variant_that_cannot_run_stops_nothing(
        self, tmp_path: Path, caplog: pytest.LogCaptureFixture
    ) -> None:
        axis = '[axis.rule]\n"mean" = {}\n'
        axis += '"krum" = { aggregator = { kind = "krum" }, devices.byzantine = 2 }\n'

        results = self.complete(tmp_path, axis)

        (mean, _), (krum, _) = results.runs.values()
        assert mean.failure is None
        assert (krum.failure or "").startswith("[aggregator]")
        assert "krum: failed: [aggregator]" in caplog.text

    def test_refuses_a_study_of_which_nothing_can_run(self, tmp_path: Path) -> None:
        with raises("invalid-value", "coding.load"):
            self.complete(tmp_path, '[axis.load]\n"d = 7" = { coding.load = 7 }\n')

        assert not (tmp_path / "out").exists()

    def test_tries_runs_again_that_could_not_start(self, tmp_path: Path) -> None:
        self.complete(tmp_path)
        file, *_ = (tmp_path / "out" / "runs").iterdir()
        save_result(file, {}, RunResult(failure="no memory"))

        (runs,) = self.complete(tmp_path).runs.values()

        assert [run.failure for run in runs] == [None, None]

    def test_stops_at_the_first_run_with_a_metric_named_like_an_axis(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("support.study_samples.compute", lambda job: result(fairness=[0, 1]))

        with raises("conflict", "axis.fairness"):
            self.complete(tmp_path, "[axis.fairness]\nlow = {}")

        assert len(list((tmp_path / "out" / "runs").iterdir())) == 1

    @pytest.mark.long
    def test_tunes_on_other_seeds(self, tmp_path: Path) -> None:
        axes = '[axis.rule]\n"mean" = {}\n"median" = { aggregator = { kind = "median" } }\n'
        axes += '[axis.step]\n"slow" = { step.learning_rate = 1e-6 }\n"good" = {}\n'

        results = self.complete(tmp_path, f'{axes}[tune]\naxis = "step"\n')

        assert [*results.runs] == [("mean",), ("median",)]
        assert {to: label for to, (label, _) in results.study.chosen.items()} == {
            ("mean",): "good",
            ("median",): "good",
        }
        assert len(list((tmp_path / "out" / "runs").iterdir())) == 2 * 2 * 2 + 2 * 2

    def complete(self, directory: Path, text: str = "") -> StudyResults:
        study = study_of(directory, text)
        results = complete_study(study, directory / "out", RunOptions(jobs=1, hidden=True))
        return results


@pytest.mark.long
def test_repeats_a_run_whose_process_died(tmp_path: Path) -> None:
    (tmp_path / "rules.py").write_text(FATAL_ONCE)
    fatal = {**TABLES, "aggregator": {"kind": str(tmp_path / "rules.py:FatalOnce")}}

    with worker_processes(1) as submit:
        results = [result for _, result in run_jobs(submit, [job(fatal), job(TABLES)])]

    assert [result.failure for result in results] == [None, None]
    assert (tmp_path / "died").exists()


@pytest.mark.parametrize(("name", "value"), [("jobs", 0), ("shard", "4/3"), ("shard", "3")])
def test_refuses_invalid_options(name: str, value: Any) -> None:
    with raises("invalid-value", f"--{name}"):
        RunOptions(**{name: value})


@pytest.mark.parametrize("address", ["tcp://host:1", "dask://host"])
def test_refuses_an_address_that_is_not_a_scheduler(address: str, tmp_path: Path) -> None:
    with raises("invalid-value", "--on"):
        complete_study(study_of(tmp_path), tmp_path / "out", RunOptions(on=address))


def test_device_processes_are_not_for_a_cluster(tmp_path: Path) -> None:
    study = study_of(tmp_path, engine="processes")

    with raises("conflict", "--on"):
        complete_study(study, tmp_path / "out", RunOptions(on="dask://localhost:1"))


def test_a_worker_that_died_is_not_replaced_after_ctrl_c(monkeypatch: pytest.MonkeyPatch) -> None:
    # Nothing would terminate the replacement, so the command would wait for its whole run.
    is_replacing = Event()
    is_terminating = Event()
    dead_pool = MagicMock()
    dead_pool.submit.side_effect = BrokenProcessPool
    replacement = MagicMock()

    def create_pool(**_options: object) -> MagicMock:
        if not dead_pool.submit.called:
            return dead_pool
        is_replacing.set()
        is_terminating.wait(PATIENCE_S)
        return replacement

    def list_workers() -> list[object]:
        if is_replacing.is_set():
            is_terminating.set()
        return []

    def press_ctrl_c_during_the_replacement() -> None:
        with worker_processes(1) as submit:
            submit(job(TABLES))
            assert is_replacing.wait(PATIENCE_S)
            raise KeyboardInterrupt

    monkeypatch.setattr(workers, "ProcessPoolExecutor", create_pool)
    monkeypatch.setattr(multiprocessing, "active_children", list_workers)

    with pytest.raises(KeyboardInterrupt):
        press_ctrl_c_during_the_replacement()

    replacement.submit.assert_not_called()


@pytest.mark.long
def test_a_worker_starts_without_matplotlib() -> None:
    code = "import sys, comlad_cli.study.workers; sys.exit('matplotlib' in sys.modules)"

    subprocess.run([sys.executable, "-c", code], check=True)
