"""Finding the optimizers and schedulers that are missing from a script's state."""

from collections.abc import Callable
from typing import Any

import pytest

from comlad_device.script._unsaved import UnsavedObjects

pytestmark = pytest.mark.torch
torch = pytest.importorskip("torch")


def parameters() -> list[Any]:
    parameter = torch.nn.Parameter(torch.ones(2))
    parameter.grad = torch.ones(2)
    return [parameter]


def unsaved_after_two_rounds(state: Any, train: Callable[[], object]) -> list[str]:
    unsaved = UnsavedObjects(state)
    train()
    assert unsaved.after_round() == []
    train()
    return unsaved.after_round()


@pytest.mark.parametrize(
    ("saved", "expected"),
    [
        ([], ["Adam", "StepLR"]),
        (["optimizer"], ["StepLR"]),
        (["scheduler"], ["Adam"]),
        (["optimizer", "scheduler"], []),
    ],
)
def test_names_the_missing_objects(saved: list[str], expected: list[str]) -> None:
    optimizer = torch.optim.Adam(parameters())
    objects = {"optimizer": optimizer, "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 30)}

    def train() -> None:
        for each in objects.values():
            each.step()

    assert unsaved_after_two_rounds({name: objects[name] for name in saved}, train) == expected


def test_accepts_optimizers_that_are_stateless_wrapped_or_new_in_each_round() -> None:
    class Wrapper:
        def __init__(self) -> None:
            self.inner = torch.optim.Adam(parameters())
            self.state_dict = self.inner.state_dict

    wrapper = Wrapper()
    stateless = torch.optim.SGD(parameters(), 0.1)
    old_optimizers = []

    def train() -> None:
        old_optimizers.append(torch.optim.Adam(parameters()))
        for optimizer in (wrapper.inner, stateless, old_optimizers[-1]):
            optimizer.step()

    assert unsaved_after_two_rounds([wrapper], train) == []
