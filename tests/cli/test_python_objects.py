"""Arrays, functions and modules as values of [problem]."""

import pickle
import subprocess
import sys
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from support.expected_errors import raises
from support.saved_models import predicted_labels
from support.study_samples import thread

import comlad
from comlad.errors import ConfigError
from comlad.experiment.files import read_experiment_file
from comlad_cli.main import main
from comlad_cli.python_objects import PythonObjects
from comlad_cli.study import runner

X = np.random.default_rng(0).normal(size=(120, 4))
Y = (X[:, 0] > 0).astype(int)
X.flags.writeable = False  # so every test also checks that its inputs are not modified
Y.flags.writeable = False
NAMES = np.array(["no", "yes"])[Y]
TABLE = pd.DataFrame(X, columns=[*"abcd"])

CELL = """
from torch import nn

class Net(nn.Module):
    def __init__(self, width=8):
        super().__init__()
        self.hidden = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.Dropout(0.1))
        self.head = nn.Linear(width, 2)

    def forward(self, inputs):
        return self.head(self.hidden(inputs).relu())

build = lambda: Net()
"""


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(runner, "worker_processes", thread)


def experiment(**problem: Any) -> dict[str, Any]:
    kind = "torch" if "model" in problem else "softmax-regression"
    return {
        "rounds": 4,
        "devices": {"count": 2},
        "problem": {"kind": kind, "data": (X, Y), **problem},
        "step": {"learning_rate": 0.3},
    }


def train(**problem: Any) -> comlad.FinishedRun:
    return comlad.run(experiment(**problem))


def notebook(cell: str = CELL) -> dict[str, Any]:
    """The variables of a notebook, whose code has no file."""
    variables: dict[str, Any] = {"__name__": "__main__"}
    exec(cell, variables)
    return variables


class TestSamples:
    @pytest.mark.parametrize(
        "data",
        [
            (X, Y),
            [X.tolist(), Y.tolist()],
            (np.asfortranarray(X), Y[:, None]),
            (TABLE, pd.Series(NAMES, dtype="category")),
            TABLE.assign(label=NAMES),
            lambda: (X, NAMES),
        ],
    )
    def test_give_the_model_of_a_file_and_leave_none(self, data: Any) -> None:
        result = train(data=data)

        assert not list(Path().iterdir())
        np.savez("data.npz", features=X, labels=Y)
        assert np.array_equal(result.model, train(data="data.npz").model)

    def test_can_be_test_and_validation_sets_in_overrides(self) -> None:
        changes = {
            "problem": {"data": (X[:60], Y[:60]), "test": (X[60:90], Y[60:90])},
            "problem.validation": lambda: (X[90:], Y[90:]),
            "aggregator": {"kind": "validated-weights"},
        }

        result = comlad.run(experiment(data="iris"), changes, out="a")

        assert result.metrics["accuracy"] == np.mean(predicted_labels("a", X[60:90]) == Y[60:90])

    def test_may_come_from_a_function_with_unimported_annotations(self) -> None:
        variables = {"__name__": "__main__", "samples": (X[90:], Y[90:])}
        exec("def load() -> OnlyForTypeCheckers: return samples", variables)
        changes = {"problem.validation": variables["load"], "aggregator.kind": "validated-weights"}

        result = comlad.run(experiment(data=(X[:90], Y[:90])), changes, out="a")

        assert result.metrics["loss"] < result.summary["initial"]["loss"]

    def test_match_columns_by_name(self) -> None:
        reordered = TABLE[[*"dcba"]][80:]
        tables = experiment(data=(TABLE[:80], NAMES[:80]), test=(reordered, NAMES[80:]))

        result = comlad.run(tables, out="a")

        assert result.metrics == train(data=(X[:80], Y[:80], X[80:], Y[80:])).metrics
        assert result.metrics["accuracy"] == np.mean(predicted_labels("a", reordered) == NAMES[80:])

    def test_predict_regression_targets_in_their_unit(self) -> None:
        targets = 1000 + 50 * X[:, 0]

        comlad.run(experiment(kind="ridge-regression", data=(X, targets)), {"rounds": 40}, out="a")

        assert predicted_labels("a", X) == pytest.approx(targets, abs=5)

    @pytest.mark.parametrize(
        "data", [X, (X, Y[1:]), (X * np.nan, Y), {"X": X}, TABLE, lambda: None, lambda rows: rows]
    )
    def test_errors_name_the_key_and_no_file(self, data: Any) -> None:
        with pytest.raises(ConfigError, match=r"problem\.data") as caught:
            train(data=data)

        assert "samples-" not in str(caught.value)

    def test_resume_only_if_unchanged(self) -> None:
        comlad.run(experiment(), {"rounds": 2}, out="a")

        resumed = comlad.run(experiment(data=(X.copy(), Y)), out="a", resume=True)
        with raises("mismatch", "problem.data"):
            comlad.run(experiment(data=(X, 1 - Y)), out="a", resume=True)

        assert np.array_equal(resumed.model, train().model)
        main(["report", "a", "--replay"])  # exits if the model differs

    def test_of_an_overwritten_run_are_deleted(self) -> None:
        for labels in (Y, 1 - Y):
            comlad.run(experiment(data=(X, labels)), out="a", overwrite=True)

        (file,) = Path("a/inputs").iterdir()
        with np.load(file) as saved:
            assert np.array_equal(saved["labels"], 1 - Y)

    @pytest.mark.usefixtures("no_figures")
    def test_changed_in_place_miss_the_cache_of_a_study(self) -> None:
        labels = Y.copy()
        axis = {"data": {"own": {"problem": {"data": (X, labels)}}}}
        study = {"experiment": experiment(), "axis": axis}
        before = comlad.study(study, seeds=1, out="a").runs["loss"][0]

        labels[:30] = 0
        after = comlad.study(study, seeds=1, out="a").runs["loss"][0]

        assert before != after == train(data=(X, labels)).metrics["loss"]

    @pytest.mark.long
    def test_reach_other_processes(self) -> None:
        assert np.array_equal(comlad.run(experiment(), engine="processes").model, train().model)

    def test_are_not_sought_in_the_settings_of_a_script(self) -> None:
        tables = {"script": {"data": [[1], [2]], "problem": {"data": [[1], [2]]}}}

        assert PythonObjects(Path(), is_inprocess=True).replaced(tables) == tables


@pytest.mark.parametrize(
    "start",
    [partial(comlad.run, engine="processes"), lambda tables: comlad.study({"experiment": tables})],
)
def test_other_processes_need_a_function_in_a_file(start: Callable[..., Any]) -> None:
    with raises("conflict", "problem.model"):
        start(experiment(model=lambda: None))


@pytest.mark.torch
class TestNetworks:
    def test_every_kind_of_builder_gives_the_model_of_a_file(self) -> None:
        Path("cell.py").write_text(CELL)
        expected = train(model="./cell.py:Net")
        variables = notebook()
        net = variables["Net"]

        for build in (net, variables["build"], partial(net, width=8), lambda: net(8)):
            result = train(model=build)

            assert np.array_equal(result.model, expected.model)
            assert np.array_equal(result.buffers, expected.buffers)

    def test_a_module_provides_the_initial_weights_and_is_not_modified(self) -> None:
        import torch

        module = notebook()["Net"]().eval()
        before = deepcopy(module.state_dict())
        loss = torch.nn.functional.cross_entropy(module(torch.tensor(X).float()), torch.tensor(Y))

        for model in (module, lambda: module, lambda: torch.nn.Sequential(module)):
            result = train(model=model, data=(X, Y, X, Y), standardize=False)

            assert result.summary["initial"]["loss"] == pytest.approx(loss.item(), rel=1e-5)
            torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)
            assert not module.training

    def test_the_saved_tensors_reproduce_the_accuracy(self) -> None:
        import torch
        from safetensors.torch import load_file

        module = notebook()["Net"]().eval()
        inputs = torch.tensor(X, dtype=torch.float32, requires_grad=True)
        tables = experiment(model=module, data=(inputs, torch.tensor(Y)) * 2, standardize=False)
        result = comlad.run(tables, out="a")

        module.load_state_dict(load_file("a/model.safetensors"))

        assert result.metrics["accuracy"] == np.mean(module(inputs).argmax(dim=1).numpy() == Y)

    def test_takes_images_a_loss_and_a_metric(self) -> None:
        from torch import nn

        def count(outputs: Any, labels: Any) -> int:
            return len(labels)

        images = np.random.default_rng(0).integers(256, size=(120, 6, 6), dtype=np.uint8)
        module = nn.Sequential(nn.Conv2d(1, 2, 3), nn.Flatten(), nn.LazyLinear(2))

        result = train(model=module, data=(images, NAMES), loss=nn.CrossEntropyLoss(), metric=count)

        assert result.metrics["count"] == 24  # a fifth of the samples is held out

    def test_a_redefined_class_never_gets_the_old_weights(self) -> None:
        variables = notebook()
        tables = experiment(model=variables["build"])
        comlad.run(tables, out="a")

        exec(CELL.replace("relu", "tanh"), variables)

        with raises("mismatch", "problem.model"):
            comlad.run(tables, out="a", resume=True)

    @pytest.mark.filterwarnings("ignore:.*(deprecated|not supported)")
    def test_trains_modules_that_deepcopy_mishandles(self) -> None:
        import torch

        for wrap in (torch.jit._script.script, torch.nn.utils.weight_norm):
            module = wrap(torch.nn.Linear(4, 2))

            result = train(model=module)

            assert result.metrics["loss"] < result.summary["initial"]["loss"]
            assert all(parameter.grad is None for parameter in module.parameters())

    def test_the_saved_tensors_include_frozen_weights(self) -> None:
        import torch
        from safetensors.torch import load_file
        from torch import nn

        frozen = nn.Linear(4, 8).requires_grad_(False)

        comlad.run(experiment(model=nn.Sequential(frozen, nn.Linear(8, 2))), out="a")

        assert torch.equal(load_file("a/model.safetensors")["0.weight"], frozen.weight)

    def test_result_can_be_pickled(self) -> None:
        result = train(model=notebook()["build"])

        assert pickle.loads(pickle.dumps(result)).metrics == result.metrics

    @pytest.mark.long
    def test_resumes_in_a_new_process(self) -> None:
        tables = experiment(data=(X.tolist(), Y.tolist()), kind="torch")
        call = f"comlad.run({tables}, {{'problem.model': Net, 'rounds': 2}}, out='a')"
        cell = CELL.replace("width=8", "width=5")  # no other test has registered this network
        subprocess.run([sys.executable, "-c", f"import comlad\n{cell}\n{call}"], check=True)
        net = notebook(cell)["Net"]

        main(["report", "a"])
        with raises("missing", "problem.model"):
            read_experiment_file(Path("a/experiment.toml"))
        resumed = comlad.run(experiment(model=net), out="a", resume=True)
        assert np.array_equal(resumed.model, train(model=net).model)

    @pytest.mark.long
    @pytest.mark.usefixtures("no_figures")
    def test_moved_to_a_file_runs_in_processes_and_studies(self) -> None:
        expected = train(model=notebook()["Net"])
        Path("moved.py").write_text(CELL)
        tables = experiment(model="./moved.py:Net")

        networked = comlad.run(tables, engine="processes")
        study = comlad.study({"experiment": tables}, seeds=1)

        assert np.array_equal(networked.model, expected.model)
        assert study.runs["loss"][0] == expected.metrics["loss"]
