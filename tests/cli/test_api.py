"""Runs and studies from Python."""

import json
import subprocess
import sys
import tomllib
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tomli_w
from support.cluster import summary_in
from support.document_text import code_blocks
from support.expected_errors import raises
from support.notices import codes, only_notice
from support.paths import ROOT
from support.samples import small, tables
from support.study_samples import thread

import comlad
from comlad.algorithms.aggregation import Aggregation
from comlad.algorithms.aggregation._coordinate_wise import Median
from comlad.errors import ErrorCode, RoundError
from comlad_cli.main import main
from comlad_cli.output.histogram import count_classes
from comlad_cli.study import runner
from comlad_cli.study.report import StudyReport

MOMENTUM = tables("devices.count=3", estimator={"kind": "momentum"}, aggregator=None)
DIGITS = {"kind": "softmax-regression", "data": "digits", "split": "label"}


@dataclass(frozen=True)
class Constant:
    value: float

    def shortfall(self, n: int, f: int) -> None:
        pass

    def __call__(self, vectors: Any, context: Any) -> Any:
        return np.full(vectors.shape[1], self.value)


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(runner, "worker_processes", thread)


def command(*options: str) -> dict[str, Any]:
    """The summary of `comlad run` with the small experiment."""
    Path("small.toml").write_text(tomli_w.dumps(tables()))
    main(["run", "small.toml", "--engine", "inprocess", "--out", "command", *options])
    return summary_in(Path("command"))


def test_has_one_version(capsys: pytest.CaptureFixture[str]) -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]

    with pytest.raises(SystemExit):
        main(["--version"])

    assert capsys.readouterr().out == f"comlad {version}\n"
    assert f"version {comlad.__version__}}}" in (ROOT / "CITATION.bib").read_text()


def test_imports_its_names_when_first_used() -> None:
    script = "import comlad, sys; assert not {'numpy', 'comlad_deploy'} & set(sys.modules)"

    subprocess.run([sys.executable, "-c", script], check=True)

    assert all(hasattr(comlad, name) for name in comlad.__all__)


class TestRun:
    @pytest.mark.long
    def test_gives_the_model_of_the_command_and_leaves_no_file(self) -> None:
        expected = command("--set", "aggregator.kind=median", "--set", "seed=2")

        results = [
            comlad.run("small.toml", {"aggregator": Median(), "seed": np.int64(2)}),
            comlad.run(tables(), {"aggregator.kind": "median", "seed": 2}),
            comlad.run(tables(aggregator=Aggregation(Median()), seed=2)),
        ]

        assert {run.summary["model_sha256"] for run in results} == {expected["model_sha256"]}
        assert results[0].metrics["loss"] == expected["loss"]["final"]
        assert [*results[0].rounds["loss"]] == [*comlad.load_results("command")["loss"]]
        assert {path.name for path in Path().iterdir()} == {"small.toml", "command"}

    def test_takes_a_class_of_the_caller_in_this_process_only(self) -> None:
        result = comlad.run(tables(), {"aggregator": Constant(2.0), "step.learning_rate": 1})

        assert (result.model == -6).all()  # 3 rounds, each with a step of −2
        assert result.summary["experiment"]["aggregator"]["kind"].endswith("test_api.Constant")
        with raises("conflict", "aggregator"):
            comlad.run(tables(aggregator=Constant(2.0)), engine="processes")

    def test_merges_a_dict_without_a_kind(self) -> None:
        before = {"before": [{"kind": "nnm"}]}

        result = comlad.run(tables(aggregator=Median()), {"aggregator": before})

        assert result.summary["experiment"]["aggregator"] == {"kind": "median", **before}

    def test_an_empty_dict_turns_a_feature_on(self) -> None:
        Path("plain.toml").write_text(tomli_w.dumps(tables()))

        for experiment in (tables(), "plain.toml"):
            assert "audit" in comlad.run(experiment, {"audit": {}}).summary

    def test_an_empty_dict_keeps_an_existing_table(self) -> None:
        result = comlad.run(tables(audit={"closing": 2}), {"audit": {}})

        assert result.summary["experiment"]["audit"]["closing"] == 2

    def test_refuses_a_parameter_that_is_not_a_field(self) -> None:
        class Scaled(Median):
            def __init__(self, factor: float = 1.0) -> None:
                object.__setattr__(self, "factor", factor)

        comlad.run(tables(), {"aggregator": Scaled()})
        with raises("invalid-value", "aggregator.factor"):
            comlad.run(tables(), {"aggregator": Scaled(2.0)})

    def test_says_how_the_data_is_split(self, caplog: pytest.LogCaptureFixture) -> None:
        problem = {"kind": "softmax-regression", "alpha": 100}

        assert "1 subset per device" in repr(
            comlad.run(tables(problem=problem, coding=None, compressor=None))
        )
        assert "alpha" in only_notice(caplog, "setting-unused").text

    def test_works_in_a_thread(self) -> None:
        with ThreadPoolExecutor(1) as threads:
            assert threads.submit(comlad.run, tables()).result().summary["rounds"] == 3

    def test_is_ended_by_an_exception_and_resumed_without_loss(
        self, caplog: pytest.LogCaptureFixture
    ) -> None:
        def prune(rounds: int, metrics: Mapping[str, float | None]) -> None:
            raise LookupError(rounds, *metrics)

        with pytest.raises(LookupError, match=r"\(1, 'loss'"):
            comlad.run(MOMENTUM, out="a", on_round=prune)
        with pytest.raises(LookupError, match=r"\(2, 'loss'"):
            comlad.run(MOMENTUM, out="a", on_round=prune, resume=True)

        assert (
            comlad.run(MOMENTUM, out="a", resume=True).model == comlad.run(MOMENTUM).model
        ).all()
        assert "resumed" not in caplog.text

    @pytest.mark.long
    def test_says_that_a_different_engine_loses_the_momentum(
        self, caplog: pytest.LogCaptureFixture
    ) -> None:
        comlad.run(MOMENTUM, out="a")

        result = comlad.run(MOMENTUM, {"rounds": 5}, out="a", resume=True, engine="processes")
        comlad.run(MOMENTUM, {"rounds": 7}, out="a", resume=True)

        for rounds in (3, 5):
            assert f"{rounds} rounds without the devices' state" in caplog.text
        (warning,) = [each for each in result.notices if each.code == "run-has-lost-state"]
        assert warning.devices == (0, 1, 2)
        assert warning.text in repr(result)

    def test_raises_if_it_diverges(self) -> None:
        with raises("diverged", error=RoundError):
            comlad.run(tables("step.learning_rate=1e200"))

    def test_draws_the_evaluated_rounds(self) -> None:
        result = comlad.run(tables("evaluation.every=2"))

        # The last of the 3 rounds is always evaluated.
        assert np.array_equal(result.figure("loss").axes[0].lines[0].get_xdata(), [2, 3])
        with raises("conflict"):
            result.class_histogram()


class TestStartFrom:
    def test_begins_with_the_saved_model(self, caplog: pytest.LogCaptureFixture) -> None:
        clean = comlad.run(tables(), out="clean")

        summary = command("--start-from", "clean")

        assert summary["loss"]["initial"] == clean.metrics["loss"]
        assert "start-trained-on-held-out" not in codes(caplog)

    def test_holds_out_the_same_samples_with_other_devices(self) -> None:
        clean = comlad.run(
            tables(problem=DIGITS, coding=None, compressor=None), {"devices.byzantine": 0}, out="a"
        )

        attacked = comlad.run(tables(problem=DIGITS, coding=None, compressor=None), start_from="a")

        assert attacked.summary["initial"]["loss"] == pytest.approx(clean.metrics["loss"], 1e-12)
        assert attacked.summary["initial"]["accuracy"] == clean.metrics["accuracy"]

    @pytest.mark.long
    def test_warns_of_more_held_out_samples(self, caplog: pytest.LogCaptureFixture) -> None:
        comlad.run(tables(problem=DIGITS, compressor=None), out="a")

        for held_out in (0.2, 0.5):
            comlad.run(
                tables(problem=DIGITS, compressor=None),
                {"problem.held_out": held_out},
                start_from="a",
            )

        assert caplog.text.count("problem.held_out = 0.2") == 1

    @pytest.mark.long
    def test_warns_if_the_test_set_is_dropped(self, caplog: pytest.LogCaptureFixture) -> None:
        experiment = tables(problem=DIGITS, compressor=None)
        comlad.run(experiment, {"problem.test": "digits"}, out="a")

        comlad.run(experiment, {"problem.test": "digits", "problem.data_seed": 9}, start_from="a")
        assert not [code for code in codes(caplog) if code.startswith("start-")]

        comlad.run(experiment, start_from="a")
        assert "problem.test = digits" in caplog.text

    def test_warns_of_other_data_and_keeps_the_saved_model(
        self, caplog: pytest.LogCaptureFixture
    ) -> None:
        clean = comlad.run(tables(), out="clean")

        with raises("conflict"):
            comlad.run(tables(seed=2), start_from="clean", out="clean", overwrite=True)

        assert "problem.data_seed = 1" in caplog.text
        assert (np.load("clean/model.npy") == clean.model).all()

    @pytest.mark.parametrize(
        ("model", "code"),
        [([1.0], "mismatch"), ([np.nan] * 6, "not-finite"), ([None] * 6, "unreadable")],
    )
    def test_refuses_other_files(self, model: Any, code: ErrorCode) -> None:
        np.save("model.npy", model)

        with raises(code, "start_from"):
            comlad.run(tables(), start_from="model.npy")

    @pytest.mark.usefixtures("no_figures")
    def test_is_run_again_by_a_study_if_the_model_has_changed(self) -> None:
        study = {"seeds": [4], "experiment": tables(start_from="{seed}.npy")}
        losses = set()

        for value in (0.0, 1.0):
            np.save("4.npy", np.full(6, value))
            losses.add(comlad.study(study).runs["loss"][0])

        assert len(losses) == 2


class TestStudy:
    @pytest.mark.usefixtures("no_figures")
    def test_has_its_runs_in_memory_and_in_files(self) -> None:
        axis = {"rule": {"0.10": {}, "None": {"aggregator": Median()}}}

        result = comlad.study({"experiment": tables(), "axis": axis}, {"rounds": 2}, seeds=2)

        assert comlad.load_results("out/study").drop(columns="study").equals(result.runs)
        assert result.runs["loss"][1] == comlad.run(tables(rounds=2)).metrics["loss"]
        assert result.table["mean"][0] == result.runs["loss"][:2].mean()
        assert Path("out/study/table.md").read_text("utf-8") in repr(result)

    @pytest.mark.usefixtures("no_figures")
    def test_an_empty_dict_turns_a_feature_on(self) -> None:
        comlad.study({"experiment": tables()}, {"audit": {}}, seeds=1)

        assert "audit" in json.loads(Path("out/study/results.json").read_text())["experiment"]

    @pytest.mark.parametrize("keys", [{"table": {"value": "los"}}, {"curves": ["los"]}])
    def test_reports_a_misspelled_value_and_keeps_the_runs(self, keys: dict[str, Any]) -> None:
        with raises("unknown-name"):
            comlad.study({"experiment": tables(), **keys}, seeds=1, jobs=1)

        assert list(Path("out/study/runs").glob("*.json"))

    @pytest.mark.usefixtures("no_figures")
    def test_runs_again_after_an_edit_of_the_data(self) -> None:
        experiment = tables(problem={**DIGITS, "data": "a.npz"})
        losses = set()

        for classes in (2, 3):
            np.savez("a.npz", features=np.eye(20), labels=np.arange(20) % classes)
            losses.add(comlad.study({"experiment": experiment}, seeds=1).runs["loss"][0])

        assert len(losses) == 2

    def test_lists_runs_without_data_as_invalid(self, capsys: pytest.CaptureFixture[str]) -> None:
        # Three training samples suffice for two honest devices, but not for four.
        np.savez("few.npz", features=np.eye(4), labels=np.arange(4) % 2)
        problem = {"kind": "softmax-regression", "data": "few.npz"}
        study = {
            "experiment": tables(problem=problem, coding=None, aggregator=None),
            "axis": {"n": {"three": {"devices": {"count": 3}}, "five": {}}},
        }
        Path("own.toml").write_text(tomli_w.dumps(study))

        main(["study", "own.toml", "--dry-run", "--seeds", "1"])

        three, five, total = capsys.readouterr().out.splitlines()
        assert three == "missing   three, seed 0"
        assert five.startswith("invalid   five, seed 0: ")
        assert total == "2 runs, 0 finished, 1 cannot start"

    @pytest.mark.long
    def test_draws_the_classes_of_each_split(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(StudyReport, "write", lambda *_: None)
        axes = {"split": {"label": {}, "iid": {"problem": {"split": "iid"}}}, "rule": {"a": {}}}
        study = {"experiment": tables(problem=DIGITS), "axis": axes, "histogram": True}

        label, iid = comlad.study(study, seeds=1).figure("classes").axes

        assert iid.get_title("left") == "iid, seed 0"
        assert len(label.patches) < len(iid.patches) == 5 * 10  # devices × classes


def test_counts_the_classes_of_each_device() -> None:
    prepared = small("devices.byzantine=[4]", problem=DIGITS, coding={"tasks": "fixed"})
    train: Any = prepared.data.train

    found = count_classes(prepared.experiment, prepared.data)

    assert found is not None
    subsets = np.split(train["labels"], train["sizes"].cumsum()[:-1])
    assert np.array_equal(found.counts, [np.bincount(own, minlength=10) for own in subsets])
    assert found.byzantine == {4}


@pytest.mark.parametrize("kind", ["softmax-regression", "logistic-regression"])
def test_counts_classes_by_their_names(kind: str, tmp_path: Path) -> None:
    np.savez(tmp_path / "data.npz", features=np.eye(40), labels=[1] * 30 + [2] * 10)

    prepared = small(problem={"kind": kind, "data": str(tmp_path / "data.npz")})

    found = count_classes(prepared.experiment, prepared.data)

    assert found is not None
    counts = dict(zip(found.classes, found.counts.sum(axis=0), strict=True))
    assert counts.keys() == {"1", "2"}
    assert counts["1"] > counts["2"]


def test_a_saved_model_keeps_the_servers_numbers_of_samples(tmp_path: Path) -> None:
    np.save(start := tmp_path / "model.npy", np.zeros(650))
    prepared = small(
        f"start_from={start}",
        problem={**DIGITS, "weights": "samples"},
        coding={"tasks": "fixed"},
        aggregator={"kind": "median"},
    )

    assert prepared.coordinator().roster.samples == dict(enumerate(prepared.data.train["sizes"]))


@pytest.mark.long
@pytest.mark.torch
def test_page_runs_as_a_script_without_a_main_guard() -> None:
    page, _, _ = (ROOT / "docs/guides/python-api.md").read_text("utf-8").partition("## Flower")
    checks = ["assert search.best_value > 0.8", "assert result.metrics['accuracy'] > 0.8"]
    script = "\n".join([*code_blocks(page, "python"), *checks])
    Path("script.py").write_text(script.replace('"rounds": 100', '"rounds": 10'))

    subprocess.run([sys.executable, "script.py"], check=True)

    assert Path("accuracy.pdf").read_bytes().startswith(b"%PDF")


@pytest.mark.long
def test_notebook_shows_progress_figures_and_tables() -> None:
    import nbformat
    from nbclient import NotebookClient

    notebook = nbformat.read(ROOT / "docs/guides/notebook.ipynb", 4)
    notebook.cells[1].source = notebook.cells[1].source.replace('"rounds": 200', '"rounds": 20')
    notebook.cells[6].source = notebook.cells[6].source.replace('"seeds": 5', '"seeds": 1')
    both = f"a, b = (comlad.run({MOMENTUM}, engine=e) for e in ('processes', 'inprocess'))\n"
    notebook.cells.append(nbformat.v4.new_code_cell(both + "assert (a.model == b.model).all()"))
    client = NotebookClient(notebook)
    messages = []
    process = client.process_message

    def record(message: Any, *others: Any) -> Any:
        messages.append(str(message["content"]))
        return process(message, *others)

    client.process_message = record
    client.execute()

    run, classes, table, curves = (notebook.cells[i].outputs[-1].data for i in (1, 2, 6, 7))
    assert "<img" in run["text/html"]
    assert "image/png" in classes.keys() & curves.keys()
    assert "| NNM + Krum |" in table["text/markdown"]
    # The run has 20 rounds, and the study has 3 aggregators × 3 attacks.
    assert all(f'max="{total}"></progress>' in "".join(messages) for total in (20, 9))
