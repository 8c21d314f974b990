"""The attacks that find linear layers from the shapes of a model's tensors."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.attack_samples import GivenGradients, attack_of, view_of
from support.expected_errors import raises
from support.samples import fresh_rng

from comlad.algorithms.attacks import View
from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._layers import linear_layers
from comlad.algorithms.attacks._whitened import whitening_basis
from comlad.problems import ObjectiveCapabilities

Tensors = dict[str, NDArray[Any]]

AGAINST_KRUM = {"aggregator": {"kind": "multi-krum"}, "f": 2}
# One sample's input to a hidden layer with the bias's 1, and the errors of its four units.
INPUT = np.array([2.0, -1.0, 0.5, 3.0, 1.0])
ERRORS = np.array([0.0, -3.0, 1.0, 0.5])  # unit 0 is dead


class ShapedGradients(GivenGradients):
    def __init__(self, gradients: list[Tensors]) -> None:
        super().__init__(np.array([flat(gradient) for gradient in gradients]))
        self.shapes = {name: tensor.shape for name, tensor in gradients[0].items()}

    def parameter_shapes(self) -> dict[str, tuple[int, ...]]:
        return self.shapes


def flat(tensors: Tensors) -> NDArray[np.float64]:
    return np.concatenate([tensor.ravel() for tensor in tensors.values()])


def view_with(gradients: list[Tensors]) -> View:
    objective = ShapedGradients(gradients)
    return view_of(objective.rows, objective=objective)


def network(rows: NDArray[Any], layout: str, head: float = 0.0) -> Tensors:
    """The tensors of a hidden layer with these (4, 5) rows, and of a constant output layer."""
    weight = rows[:, :-1]
    bias = rows[:, -1]
    layouts = {
        "pytorch": {"0.weight": weight, "0.bias": bias},
        "flax": {"Dense_0/bias": bias, "Dense_0/kernel": weight.T},
        "numpy": {"W1": weight, "b1": bias[:, None]},
        "convolution": {"conv.weight": weight.reshape(4, 1, 2, 2), "conv.bias": bias},
    }
    later = {"head.weight": (2, 4), "head.bias": (2,)}
    return layouts[layout] | {name: np.full(shape, head) for name, shape in later.items()}


@pytest.mark.parametrize("layout", ["pytorch", "flax", "numpy", "convolution"])
class TestEveryLayout:
    def test_reads_one_row_per_unit_even_if_the_weight_is_square(self, layout: str) -> None:
        rows = np.outer(ERRORS, INPUT)
        view = view_with([network(rows, layout)])

        hidden, head = linear_layers(view, view.honest)

        assert hidden.read(view.honest).tolist() == rows.tolist()
        assert head.units == 2

    def test_dead_units_lowers_half_of_the_units_and_skips_dead_ones(self, layout: str) -> None:
        view = view_with([network(np.outer(ERRORS, INPUT), layout, head=1.0)])

        sent: Any = attack_of({"kind": "dead-units"})(view)

        # The server subtracts the update, so a multiple of the input lowers a unit's output.
        push = flat(network(np.outer([0, 1, 1, 0], INPUT), layout))
        assert sent == pytest.approx(100 * np.linalg.norm(view.honest) * unit(push))

    def test_the_disguise_adds_the_push_to_the_honest_mean(self, layout: str) -> None:
        rows = np.outer(ERRORS, INPUT)
        view = view_with([network(size * rows, layout, head=size) for size in range(1, 8)])
        honest = view.honest_vectors

        sent: Any = attack_of({"kind": "disguised-dead-units", **AGAINST_KRUM})(view)

        push = flat(network(np.outer([0, 1, 1, 0], INPUT), layout))
        assert unit(sent - honest.mean) == pytest.approx(unit(push))
        assert np.linalg.norm(sent - honest.mean) < 4 * np.linalg.norm(honest.deviation)

    def test_whitening_divides_by_the_second_moment_of_the_inputs(self, layout: str) -> None:
        inputs = INPUT + fresh_rng().normal(0, 0.3, (7, 5))
        view = view_with([network(np.outer(ERRORS, row), layout) for row in inputs])

        sent: Any = attack_of({"kind": "whitened-oppose", **AGAINST_KRUM})(view)

        directions = inputs / np.linalg.norm(inputs, axis=1, keepdims=True)
        moment = directions.T @ directions
        damped = moment + np.trace(moment) / 5 * np.eye(5)
        whitened = np.outer(ERRORS, inputs.mean(axis=0)) @ np.linalg.inv(damped)
        shift = sent - view.honest_vectors.mean
        assert unit(shift) == pytest.approx(-unit(flat(network(whitened, layout))))


def test_momentum_does_not_make_a_dead_unit_look_alive() -> None:
    view = view_with([network(np.outer(ERRORS, INPUT), "pytorch")])
    momentum = flat(network(np.outer([1, 1, 1, 1], INPUT), "pytorch"))

    sent: Any = attack_of({"kind": "dead-units"})(replace(view, honest=momentum))

    push = flat(network(np.outer([0, 1, 1, 0], INPUT), "pytorch"))
    assert unit(sent) == pytest.approx(unit(push))


def test_dead_units_lowers_batch_norm_instead_of_the_layer_before_it() -> None:
    rows = np.outer(ERRORS, [*INPUT[:-1], 1e-9])  # the bias's gradient is only rounding noise
    view = view_with([network(rows, "pytorch") | {"norm.weight": ERRORS, "norm.bias": ERRORS}])

    sent: Any = attack_of({"kind": "dead-units"})(view)

    assert np.sign(sent[-4:]).tolist() == [0, 1, 1, 0]
    assert not sent[:-4].any()


def test_dead_units_does_not_trust_the_order_of_the_tensors_of_a_script() -> None:
    class ScriptGradients(ShapedGradients):
        capabilities = ObjectiveCapabilities(runs_scripts=True)
        layout = None
        validation_loss = None

    by_name = {"classifier.weight": np.ones((2, 4)), "features.weight": np.ones((4, 3))}
    objective = ScriptGradients([by_name])

    sent: Any = attack_of({"kind": "dead-units"})(view_of(objective.rows, objective=objective))

    assert np.sign(sent[8:]).tolist() == [1] * 6 + [0] * 6  # two of the four hidden units


def test_a_matrix_with_the_name_of_a_bias_is_a_layer() -> None:
    view = view_with([{"lora_A": np.ones((2, 5)), "lora_B": np.ones((8, 2))}])

    assert [layer.units for layer in linear_layers(view, view.honest)] == [2, 8]


def test_a_kernel_without_a_bias_has_its_units_last() -> None:
    view = view_with([{"Dense_0.kernel": np.ones((5, 8))}])

    assert [layer.units for layer in linear_layers(view, view.honest)] == [8]


@pytest.mark.parametrize("samples", [3, 20])
def test_the_whitening_basis_gives_the_damped_inverse(samples: int) -> None:
    inputs = fresh_rng().normal(1, 1, (samples, 6))
    moment = inputs.T @ inputs
    damping = 0.1 * np.trace(moment) / 6

    basis = whitening_basis(inputs, 0.1)

    expected = damping * np.linalg.inv(moment + damping * np.eye(6))
    assert np.eye(6) - basis.T @ basis == pytest.approx(expected)


def test_attackers_with_different_states_do_not_share_a_search() -> None:
    attack: Any = attack_of({"kind": "whitened-oppose", **AGAINST_KRUM})
    rows = fresh_rng().normal(0, 1, (7, 5))
    state = attack.next_state(view_of(rows + 3))
    alone = attack(replace(view_of(rows), state=state))
    view = view_of(rows)

    without_state = attack(view)
    with_state = attack(replace(view, state=state))

    assert with_state.tolist() == alone.tolist() != without_state.tolist()


def test_a_model_without_named_tensors_is_refused() -> None:
    objective = ShapedGradients([{"weight": np.ones(3)}])
    objective.shapes = {}

    with raises("mismatch", "problem"):
        attack_of({"kind": "dead-units"})(view_of(objective.rows, objective=objective))
