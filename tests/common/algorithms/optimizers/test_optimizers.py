"""The optimizers of local steps against the classes of PyTorch."""

from typing import Any

import numpy as np
import pytest
from support.samples import fresh_rng

from comlad.algorithms.optimizers import LocalStep, Optimizer
from comlad.arrays.named_tensors import NamedTensors

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.torch


def trained(table: dict[str, Any], gradients: Any) -> Any:
    optimizer = Optimizer.from_table({"learning_rate": 0.1, **table})
    model = np.ones_like(gradients[0])
    moments = [np.zeros_like(model) for _ in optimizer.moment_names]
    tensors = NamedTensors.of({"first": (2,), "second": (len(model) - 2,)})
    for done, gradient in enumerate(gradients):
        rate = optimizer.rate(done, position=done, steps_per_round=1)
        optimizer.step(LocalStep(model, gradient.copy(), moments, done, rate, tensors))
    return model


@pytest.mark.parametrize(
    ("name", "keys"), [("AdamW", {}), ("SGD", {}), ("SGD", {"momentum": 0.9, "weight_decay": 0.1})]
)
def test_makes_the_steps_of_a_loop_in_pytorch(name: str, keys: dict[str, float]) -> None:
    gradients = fresh_rng().normal(0, 0.3, (9, 10))  # some are clipped
    model = torch.ones(10, dtype=torch.float64)
    theirs = getattr(torch.optim, name)([model], lr=0.1, **keys)
    schedule = torch.optim.lr_scheduler.LinearLR(theirs, 1 / 4, total_iters=3)
    for gradient in gradients:
        model.grad = torch.tensor(gradient)
        torch.nn.utils.clip_grad_norm_([model], 1.0)
        theirs.step()
        schedule.step()

    ours = trained({"kind": name.lower(), "warmup": 4, "clip": 1.0, **keys}, gradients)

    assert ours == pytest.approx(model.numpy(), rel=1e-5)


def test_adamw_has_the_same_bits_with_any_number_of_threads() -> None:
    gradients = fresh_rng().normal(0, 1, (3, 200_003)).astype("f4")
    before = torch.get_num_threads()
    models = set()
    for threads in (1, 3, 7, before):
        torch.set_num_threads(threads)
        models.add(trained({}, gradients).tobytes())

    assert len(models) == 1


def test_stateless_adam_scales_its_first_step_within_each_tensor() -> None:
    """The first step is γ g / √(g² + β₂ mean g²). From zero moments, it would always be γ."""
    gradient = np.array([1.0, 7.0, 100.0, 700.0])

    model = trained({"stateless": True, "weight_decay": 0.0}, [gradient])

    assert 1 - model == pytest.approx([0.1 / 26**0.5, 0.7 / 74**0.5] * 2, rel=1e-3)
