"""An optimizer in `state` may train only tensors that are shared or saved, or copies of them."""

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import pytest
from support.expected_errors import raises
from support.script_state import Script

import comlad
from comlad_device.script._optimizers import require_trained_in_model

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.torch


def layer() -> Any:
    """All layers have the same shapes, so that a shape alone cannot tell them apart."""
    return torch.nn.Linear(3, 3)


def adam(*parts: Any) -> Any:
    groups = [part.parameters() if hasattr(part, "parameters") else part for part in parts]
    return torch.optim.Adam([{"params": group} for group in groups])


def as_numpy(module: Any) -> dict[str, Any]:
    return {name: tensor.numpy().copy() for name, tensor in module.state_dict().items()}


def masters_of(module: Any) -> list[Any]:
    return [torch.nn.Parameter(each.detach().float().clone()) for each in module.parameters()]


class Trainer:
    def __init__(self, optimizers: Any) -> None:
        self.optimizers = optimizers

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        pass


def assert_refused(model: Any, state: Any) -> None:
    with raises("missing", "state"):
        Script(state, model=model)


def test_join_refuses_a_missing_head_before_it_connects() -> None:
    encoder = layer()
    state = {"optimizer": adam(encoder, torch.nn.Linear(3, 10))}

    with raises("missing", "state") as caught:
        comlad.join(encoder, state=state, server="192.0.2.1:1", device=0, connect_timeout=1)

    assert "state['optimizer'] trains a tensor of shape (10, 3)" in str(caught.value)


@pytest.mark.parametrize("keep_local", [[], ["head.*"]])
def test_accepts_the_fixes_that_the_error_names(keep_local: list[str]) -> None:
    model = {"encoder": layer(), "head": layer()}

    require_trained_in_model({"optimizer": adam(*model.values())}, model, keep_local)


@pytest.mark.parametrize(
    "wrap",
    [
        lambda optimizer: {"optimizers": [(optimizer,)]},
        lambda optimizer: {"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1)},
        lambda optimizer: {"trainer": Trainer([optimizer])},
        lambda optimizer: {"trainer": Trainer({"main": optimizer})},
    ],
)
def test_finds_a_nested_optimizer(wrap: Callable[[Any], Any]) -> None:
    encoder = layer()

    assert_refused(encoder, wrap(adam(encoder, layer())))


@pytest.mark.parametrize("view", [lambda module: module.state_dict(), as_numpy])
def test_a_dict_stands_in_for_its_module_but_not_for_a_second(view: Callable[[Any], Any]) -> None:
    encoder = layer()

    Script({"optimizer": adam(encoder)}, model=view(encoder))
    assert_refused(view(encoder), {"optimizer": adam(encoder, layer())})


def test_master_weights_stand_in_for_their_model_but_not_for_a_head() -> None:
    model = torch.nn.Sequential(layer().bfloat16(), torch.nn.LayerNorm(3))
    flat = torch.cat([each.detach().flatten() for each in masters_of(model)]).requires_grad_()

    Script({"optimizer": adam(masters_of(model))}, model=model)
    Script({"optimizer": adam(masters_of(model[0]), model[1])}, model=model)
    Script({"optimizer": adam([flat])}, model=model)
    assert_refused(model, {"optimizer": adam(masters_of(model), layer())})


def test_refuses_a_lazy_head_although_it_has_no_values_yet() -> None:
    encoder = layer()

    assert_refused(encoder, {"optimizer": adam(encoder, torch.nn.LazyLinear(2))})


def test_refuses_the_optimizer_of_a_model_that_was_copied() -> None:
    model = layer()

    assert_refused(deepcopy(model), {"optimizer": adam(model)})


def test_refuses_a_temperature_with_the_shape_of_a_target_networks_bias() -> None:
    model = {"critic": torch.nn.Linear(3, 1), "target": torch.nn.Linear(3, 1)}
    temperature = torch.zeros(1, requires_grad=True)
    state = {"optimizers": [adam(model["critic"]), adam([temperature])]}

    assert_refused(model, state)
    Script(state, model=model | {"temperature": temperature})


def test_accepts_tensors_that_are_frozen_or_in_the_state() -> None:
    encoder = layer()
    head = layer()
    temperature = torch.zeros(1, requires_grad=True)
    optimizer = adam(encoder, head, [temperature], layer().requires_grad_(False))

    Script({"optimizer": optimizer, "head": head, "temperature": temperature}, model=encoder)


@pytest.mark.parametrize("is_added", [True, False])
def test_refuses_a_head_that_starts_training_inside_the_loop(is_added: bool) -> None:
    encoder = layer()
    head = layer().requires_grad_(False)
    optimizer = adam(encoder) if is_added else adam(encoder, head)
    script = Script({"optimizer": optimizer}, model=encoder)
    script.begin(0)

    head.requires_grad_(True)
    if is_added:
        optimizer.add_param_group({"params": head.parameters()})

    with raises("missing", "state"):
        script.update()


def test_master_weights_stay_valid_while_their_model_is_frozen() -> None:
    model = layer().bfloat16()
    script = Script({"optimizer": adam(masters_of(model))}, model=model)
    script.begin(0)

    model.requires_grad_(False)  # as a GAN does with its discriminator
    script.update()

    assert script.accepted
