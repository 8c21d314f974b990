"""The tracer finds optimizers that keep a copy of the weights, and no others."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from sklearn.datasets import load_digits
from sklearn.linear_model import SGDClassifier

from comlad.arrays.tensors import Array, total_size
from comlad_cli.check.tracer import Survival, Tracer
from comlad_device.script.model.tensors import ModelTensors

IMAGES, LABELS = load_digits(return_X_y=True)


def survivals(model: Any, train: Callable[[], object]) -> list[Survival]:
    """Run twelve rounds as `comlad check` does."""
    tensors = ModelTensors(model, [])
    shapes = {name: tuple(tensor.shape) for name, tensor in tensors.by_name.items()}

    def read() -> Array:
        return tensors.read_into(shapes, np.zeros(total_size(shapes), np.float32))

    rng = np.random.default_rng(0)
    tracer = None
    results = []
    for _ in range(12):
        if tracer:
            tensors.load(shapes, tracer.added_to(read()))
        start = read()
        train()
        change = start - read()
        if tracer:
            results.append(tracer.survival(change))
            change = tracer.own_part(change)
        tracer = Tracer.draw(read(), change, rng)
    assert [survival.is_conclusive for survival in results] == [True] * 11
    return results


@pytest.mark.parametrize("average", [False, True])
def test_finds_the_averaging_of_scikit_learn(average: bool) -> None:
    model = SGDClassifier("log_loss", average=average, random_state=0)
    model.set_params(learning_rate="constant", eta0=0.1)
    model.partial_fit(IMAGES[:10] / 16, LABELS[:10], classes=range(10))
    weights = {"coef": model.coef_, "intercept": model.intercept_}

    def train() -> None:
        model.partial_fit(IMAGES[:300] / 16, LABELS[:300])
        weights["coef"][...] = model.coef_

    assert any(survival.is_lost for survival in survivals(weights, train)) == average


def test_does_not_mistake_a_much_larger_update_for_a_lost_tracer() -> None:
    rng = np.random.default_rng(0)
    for _ in range(100):
        tracer = Tracer.draw(np.zeros(500), rng.normal(size=500), rng)
        assert tracer is not None
        assert not tracer.survival(100 * rng.normal(size=500)).is_conclusive


def test_perturbs_only_a_copy_and_only_trained_values() -> None:
    weights = np.ones(100)
    rng = np.random.default_rng(0)

    tracer = Tracer.draw(weights, np.arange(100.0) % 2, rng)

    assert tracer is not None
    assert np.flatnonzero(tracer.added_to(weights) - weights).tolist() == [*range(1, 100, 2)]
    assert Tracer.draw(weights, np.arange(100.0) // 90, rng) is None  # too few values


def test_a_lost_tracer_does_not_count_as_the_scripts_own_change() -> None:
    tracer = Tracer.draw(np.zeros(30), np.ones(30), np.random.default_rng(0))
    assert tracer is not None

    own = tracer.own_part(tracer.added_to(np.zeros(30)))

    np.testing.assert_allclose(own, 0, atol=1e-12)


@pytest.mark.torch
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("learning_rate", [2e-5, 1e-2])
@pytest.mark.parametrize("keeps_masters", [False, True])
def test_finds_master_weights_despite_rounding(
    dtype: str, learning_rate: float, keeps_masters: bool
) -> None:
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))
    images = torch.tensor(IMAGES[:100] / 16, dtype=getattr(torch, dtype))
    parameters = list(model.to(images.dtype).parameters())
    masters = [each.detach().float().clone() if keeps_masters else each for each in parameters]
    optimizer = torch.optim.AdamW(masters, learning_rate)

    def train() -> None:
        for _ in range(10):
            model.zero_grad()
            torch.nn.functional.cross_entropy(model(images), torch.tensor(LABELS[:100])).backward()
            for master, parameter in zip(masters, parameters, strict=True):
                master.grad = parameter.grad.to(master.dtype)
            optimizer.step()
            for master, parameter in zip(masters, parameters, strict=True):
                parameter.data.copy_(master)

    for survival in survivals(model, train):
        assert survival.share == pytest.approx(0 if keeps_masters else 1, abs=0.2)
        assert survival.is_lost == keeps_masters
