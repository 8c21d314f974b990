"""The clipped gradients of single samples in networks of tests/scripts/torch_nets.py."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.parity import compare_engines
from support.privacy_trials import BOUND, hit_rate, neighbours, private_tables, standard_error
from support.samples import fresh_rng

from comlad.config import load_references
from comlad.experiment import read_experiment
from comlad.problems import PROBLEMS
from comlad.problems.datasets import Data
from comlad_server.setup import prepare

pytestmark = pytest.mark.torch

FILE = Path(__file__).parents[2] / "scripts/torch_nets.py"
FIRST = np.zeros(1, np.intp)
COUNT = 7
IMAGES = fresh_rng().random((COUNT, 8, 8), np.float32)


def table(model: str) -> dict[str, Any]:
    name = model if model in ("cnn", "mlp") else f"{FILE}:{model}"
    return dict(
        load_references({"kind": "torch", "model": name, "device": "cpu", "micro_batch": 4})
    )


def network(model: str, features: Any = IMAGES, **keys: Any) -> Any:
    train = {"features": features, "labels": np.arange(COUNT) % 3, "sizes": np.array([COUNT])}
    train |= {"class_weights": np.array([1.0, 2, 5]), "is_empty": np.zeros(COUNT, bool)}
    return PROBLEMS.read(table(model) | keys).objective(Data(train))


@pytest.mark.parametrize(
    "name",
    ["mlp", "cnn", "strided", "tied", "frozen", "in_place", "mixes_samples", "keeps_outputs"],
)
def test_is_the_sum_over_each_sample_alone(name: str) -> None:
    objective = network(name)
    model = objective.initial(fresh_rng())
    each = objective.sampled_gradients(model, FIRST.repeat(COUNT), np.arange(COUNT)[:, None])
    lengths = np.linalg.norm(each.astype(float), axis=1)
    clips = np.full(COUNT, np.median(lengths))

    (total,) = objective.clipped_gradients(model, FIRST, clips)

    np.testing.assert_allclose(total, np.minimum(1, clips / lengths) @ each, atol=1e-5)


@pytest.mark.parametrize("name", ["mlp", "cnn", "dropout", "mixes_samples", "looks_up"])
@pytest.mark.parametrize("value", [1e-25, 1e3, 1e30, np.nan])
def test_a_sample_adds_at_most_the_clip_and_changes_no_other(name: str, value: float) -> None:
    features = IMAGES.copy()
    features[0] = value
    usual = network(name)
    extreme = network(name, features)
    without = np.arange(COUNT).clip(max=1.0)

    for size in (1, 1e15):
        model = size * usual.initial(fresh_rng())
        others = usual.clipped_gradients(model, FIRST, without)

        assert (extreme.clipped_gradients(model, FIRST, without) == others).all()
        assert (
            np.linalg.norm(extreme.clipped_gradients(model, FIRST, np.ones(COUNT)) - others)
            < 1 + 1e-5
        )


def test_a_chunk_that_fails_changes_no_later_dropout() -> None:
    features = IMAGES.copy()
    features[0] = 99
    usual, failing = (network("looks_up", each, micro_batch=1) for each in (IMAGES, features))
    model = usual.initial(fresh_rng())

    others = usual.clipped_gradients(model, FIRST, np.arange(COUNT).clip(max=1.0))

    assert (failing.clipped_gradients(model, FIRST, np.ones(COUNT)) == others).all()


def test_refuses_a_module_that_vmap_cannot_run() -> None:
    problem = table("branches") | {"data": "devices", "shape": [8, 8], "classes": 3}

    with raises("conflict") as caught:
        prepare(read_experiment(private_tables() | {"problem": problem}))

    assert "torch.func.vmap" in str(caught.value)


def test_the_best_test_reaches_the_bound_and_no_more() -> None:
    objectives = neighbours(table("mlp"))
    draws = 4000
    model = objectives[0].initial(fresh_rng())
    model[-2] = 1e4  # so that the long record, of class 1, is classified wrongly

    assert hit_rate(objectives, model, draws) == pytest.approx(BOUND, abs=3 * standard_error(draws))
    assert hit_rate(objectives, model, 30, clips=False) == 1


@pytest.mark.parametrize("name", ["dropout", "looks_up"])
def test_has_the_same_bits_on_a_network(name: str, tmp_path: Path) -> None:
    np.savez(file := tmp_path / "data.npz", features=IMAGES, labels=np.arange(COUNT) % 3)
    tables = private_tables("privacy={epsilon=8}") | {"problem": table(name) | {"data": str(file)}}

    compare_engines(prepare(read_experiment(tables)), tmp_path, 1)
