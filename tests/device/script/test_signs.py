"""A script in a run that keeps only signs: its unused weights, and its ignored settings."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np
import pytest
from support.notices import only_notice

from comlad.arrays.tensors import total_size, views
from comlad.errors import Notice
from comlad.rounds.stages.signs import Signs
from comlad_device.script._signs import SignGuard, _default_decay
from comlad_device.script.model.tensors import ModelTensors

pytestmark = pytest.mark.torch
torch = pytest.importorskip("torch")
optim = torch.optim

IGNORED = "optimizer-setting-ignored"
VOTE = Signs(votes=True, vote_step=0.02)
USED_ROWS = 5


class Script:
    """Trains an embedding, of which the data uses the first rows, and a linear head."""

    def __init__(self, cleanup: ExitStack, signs: Signs | None = VOTE) -> None:
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Embedding(10, 8), torch.nn.Linear(8, 2))
        self.embedding, self.head = self.model
        self.penalty = 0.0
        self.warnings: list[Notice] = []
        self._shapes = {name: tuple(value.shape) for name, value in self.model.named_parameters()}
        self._guard = SignGuard(signs, self._shapes, cleanup)

    def backward(self, tokens: range = range(USED_ROWS)) -> Any:
        self.model.zero_grad()
        loss = (self.model(torch.tensor(tokens)) - 1).square().mean()
        loss += self.penalty * self.embedding.weight.square().sum()
        loss.backward()
        return loss

    def train(self, *optimizers: Any) -> Any:
        def step() -> None:
            self.backward()
            for optimizer in optimizers:
                optimizer.step()

        return self.run_round(step, step)

    def run_round(self, *steps: Callable[[], object]) -> Any:
        """Return the update of the embedding; `raw` is its change before the guard."""
        tensors = ModelTensors(self.model, ())
        start = tensors.read_into(self._shapes, np.zeros(total_size(self._shapes), np.float32))
        self._guard.begin_round(tensors)
        for step in steps:
            step()

        change = tensors.subtract_from(self._shapes, start)
        update = dict(views(self._shapes, change))["0.weight"]
        self.raw = update.copy()
        self.warnings += self._guard.end_round(tensors, change)
        return update

    def assert_only_unused_rows_removed(self, update: Any) -> None:
        assert self.raw.any(axis=1).all()
        assert not update[USED_ROWS:].any()
        assert (update[:USED_ROWS] == self.raw[:USED_ROWS]).all()


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def script(cleanup: ExitStack) -> Script:
    return Script(cleanup)


class TestUnusedWeights:
    @pytest.mark.parametrize(
        ("kind", "keys", "penalty"),
        [
            ("AdamW", {}, 0),
            ("Adam", {"weight_decay": 1e-4}, 0),  # Adam itself scales this decay to full steps
            ("SGD", {"momentum": 0.9, "weight_decay": 5e-3}, 0),
            ("Adam", {}, 1e-4),
            ("SGD", {"momentum": 0.9}, 1e-2),
        ],
    )
    def test_removes_decay_and_penalties(
        self, script: Script, kind: str, keys: dict[str, float], penalty: float
    ) -> None:
        optimizer = getattr(optim, kind)(script.model.parameters(), **keys)
        script.penalty = penalty

        for _ in range(2):
            script.assert_only_unused_rows_removed(script.train(optimizer))

    def test_removes_the_momentum_of_an_earlier_round(self, script: Script) -> None:
        optimizer = optim.Adam(script.model.parameters())
        assert script.run_round(lambda: script.backward(range(10)), optimizer.step).all()

        script.assert_only_unused_rows_removed(script.train(optimizer))

    def test_keeps_a_weight_that_only_the_first_step_uses(self, script: Script) -> None:
        optimizer = optim.AdamW(script.model.parameters())

        update = script.run_round(
            lambda: script.backward(range(10)), optimizer.step, script.backward, optimizer.step
        )

        assert update.all()

    @pytest.mark.parametrize("is_keyword", [False, True])
    def test_reads_the_gradients_of_a_closure(self, script: Script, is_keyword: bool) -> None:
        step = optim.AdamW(script.model.parameters()).step
        script.backward(range(10))  # the closure replaces these gradients

        update = script.run_round(
            lambda: step(closure=script.backward) if is_keyword else step(script.backward)
        )

        script.assert_only_unused_rows_removed(update)

    def test_reveals_nothing_that_noise_in_the_gradients_hides(self, script: Script) -> None:
        optimizer = optim.AdamW(script.model.parameters())

        def add_noise() -> None:
            script.embedding.weight.grad += torch.randn(10, 8)

        assert script.run_round(script.backward, add_noise, optimizer.step).all()

    def test_removes_a_decay_without_a_pytorch_optimizer(self, script: Script) -> None:
        weight = script.embedding.weight

        def step() -> None:
            weight.data -= 0.1 * (weight.grad + 1e-4 * weight.data)

        script.assert_only_unused_rows_removed(script.run_round(script.backward, step))

    @pytest.mark.parametrize("decay", [2e-7, 5e-7])  # a few last bits, as in fine-tuning
    def test_removes_a_decay_that_rounding_distorts(self, script: Script, decay: float) -> None:
        weight = script.embedding.weight

        def step() -> None:
            weight.data -= 0.1 * weight.grad + decay * weight.data

        script.assert_only_unused_rows_removed(script.run_round(script.backward, step))

    def test_keeps_an_update_that_shrinks_a_whole_tensor(self, script: Script) -> None:
        weight = script.embedding.weight.data

        # This is gradient descent toward zero, so removing it would stop the training.
        assert script.run_round(lambda: weight.mul_(0.99)).all()

    def test_removes_a_penalty_from_unused_columns(self, script: Script) -> None:
        optimizer = optim.Adam(script.model.parameters())
        script.head.weight.data[:, 6:] = 0
        script.penalty = 1e-4

        update = script.run_round(lambda: script.backward(range(10)), optimizer.step)

        assert update[:, :6].all()
        assert not update[:, 6:].any()

    def test_keeps_a_uniform_update_of_constant_weights(self, script: Script) -> None:
        weight = script.embedding.weight.data.fill_(1)

        assert script.run_round(lambda: weight.sub_(0.01)).all()

    def test_leaves_a_run_without_signs_alone(self, cleanup: ExitStack) -> None:
        script = Script(cleanup, signs=None)

        assert script.train(optim.AdamW(script.model.parameters(), lr=1e-5, weight_decay=1)).all()
        assert script.warnings == []


class TestWarnings:
    @staticmethod
    def grouped(script: Script, first: float, second: float) -> Any:
        groups = [
            {"params": script.embedding.parameters(), "lr": first},
            {"params": script.head.parameters(), "lr": second},
        ]
        return optim.AdamW(groups)

    # A rate of 0 does freeze a group.
    @pytest.mark.parametrize("rates", [(1e-3, 1e-3), (0, 1e-3)])
    def test_accepts_one_constant_rate(self, script: Script, rates: tuple[float, float]) -> None:
        optimizer = self.grouped(script, *rates)

        script.train(optimizer)
        script.train(optimizer)

        assert script.warnings == []

    def test_names_different_rates_once(self, script: Script) -> None:
        optimizer = self.grouped(script, 1e-5, 0.1)

        script.train(optimizer)
        script.train(optimizer)

        assert "(now 1e-05, 0.1)" in only_notice(script.warnings, IGNORED).text

    def test_accepts_different_rates_if_the_scales_arrive(self, cleanup: ExitStack) -> None:
        script = Script(cleanup, Signs(votes=False))

        script.train(self.grouped(script, 1e-5, 0.1))

        assert script.warnings == []

    def test_names_a_scheduler_before_it_acts(self, script: Script) -> None:
        optimizer = optim.AdamW(script.model.parameters())
        optim.lr_scheduler.StepLR(optimizer, step_size=30)

        script.train(optimizer)

        assert "schedule" in only_notice(script.warnings, IGNORED).text

    def test_names_a_handwritten_schedule(self, script: Script) -> None:
        for rate in (2e-3, 1e-3):
            script.train(optim.AdamW(script.model.parameters(), lr=rate))

        assert "schedule" in only_notice(script.warnings, IGNORED).text

    def test_names_a_tiny_rate_until_the_step_is_as_short(self, cleanup: ExitStack) -> None:
        script = Script(cleanup)
        fixed = Script(cleanup, Signs(votes=True, vote_step=VOTE.vote_step / 1000))

        for each in (script, fixed):
            each.train(optim.Adam(each.model.parameters(), lr=1e-5))  # two steps move 2e-5

        assert "lower step.learning_rate" in only_notice(script.warnings, IGNORED).text
        assert fixed.warnings == []

    @pytest.mark.parametrize(("decay", "count"), [(0.1, 1), (0, 0)])
    def test_names_a_chosen_decay_once(self, script: Script, decay: float, count: int) -> None:
        optimizer = optim.AdamW(script.model.parameters(), weight_decay=decay)

        script.train(optimizer)
        script.train(optimizer)

        assert [each.text[:18] for each in script.warnings] == ["weight_decay = 0.1"] * count


def test_reads_the_default_decay_despite_unimported_annotations() -> None:
    variables: dict[str, Any] = {}
    exec("class Custom:\n def __init__(self, weight_decay: Unimported = 0.1): ...", variables)

    assert _default_decay(variables["Custom"]()) == 0.1
