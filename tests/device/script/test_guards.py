"""Warnings about frozen tensors that change, and about steps that 16-bit weights lose."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.notices import codes

import comlad
from comlad.arrays.tensors import read_tensors, total_size
from comlad.errors import ConfigError, Notice
from comlad_device.script._communicator import Communicator
from comlad_device.script._guards import Guards
from comlad_device.script.model.tensors import ModelTensors

pytestmark = pytest.mark.torch
torch = pytest.importorskip("torch")
nn = torch.nn


class Rounds:
    """Runs the guards around each round, as `comlad.join` does."""

    def __init__(self, model: Any, directory: Path, keep_local: tuple[str, ...] = ()) -> None:
        comlad.save_initial(model, directory / "initial", keep_local=keep_local)
        self._layout = read_tensors(directory / "initial")[0]
        self._tensors: Callable[[], ModelTensors] = lambda: ModelTensors(model, keep_local)
        self._guards = Guards(Communicator(), self._layout)

    def warnings(self, train: Callable[[], object]) -> list[Notice]:
        start = self._weights()
        self._guards.begin_round(self._tensors(), start)
        train()
        update_warning = self._guards.update_warning(self._tensors(), start - self._weights())
        frozen_warning = self._guards.frozen_warning(self._tensors())
        return [warning for warning in (update_warning, frozen_warning) if warning]

    def require_initial_frozen_values(self) -> None:
        self._guards.require_initial_frozen_values(self._tensors())

    def _weights(self) -> Any:
        shapes = self._layout.parameters
        return self._tensors().read_into(shapes, np.zeros(total_size(shapes), np.float32))


@pytest.fixture(autouse=True)
def _seeded() -> None:
    torch.manual_seed(0)


class TestFrozenTensors:
    @pytest.fixture
    def model(self) -> Any:
        teacher = nn.Linear(64, 64).requires_grad_(False)
        return nn.ModuleDict({"student": nn.Linear(2, 2), "teacher": teacher})

    @staticmethod
    def train(model: Any) -> None:
        model.student.weight.data += 1

    def test_names_a_tensor_once_if_only_its_last_bit_changes(
        self, model: Any, tmp_path: Path
    ) -> None:
        rounds = Rounds(model, tmp_path)

        def train_both() -> None:
            self.train(model)
            model.teacher.weight.data.view(torch.int32)[-1, -1] += 1

        assert rounds.warnings(lambda: self.train(model)) == []
        [warning] = rounds.warnings(train_both)
        assert warning.code == "frozen-tensors-changed"
        assert "'teacher.weight'" in warning.text
        assert rounds.warnings(train_both) == []

    def test_refuses_a_moving_average_once_it_exceeds_rounding(
        self, model: Any, tmp_path: Path
    ) -> None:
        rounds = Rounds(model, tmp_path)

        rounds.warnings(lambda: model.teacher.weight.mul_(1 + 1e-7))
        rounds.require_initial_frozen_values()  # merging an adapter and undoing that also rounds
        rounds.warnings(lambda: model.teacher.weight.mul_(0.5))

        with pytest.raises(ConfigError, match=r"has changed 'teacher\.weight'.*keep_local"):
            rounds.require_initial_frozen_values()

    def test_notices_a_change_in_a_quantized_weight(self, model: Any, tmp_path: Path) -> None:
        from support.quantized_weights import quantize

        quantize(model.teacher)
        rounds = Rounds(model, tmp_path)

        assert rounds.warnings(lambda: self.train(model)) == []
        model.teacher.weight.integers[-1, -1] += 1
        assert "'teacher.weight'" in rounds.warnings(lambda: self.train(model))[0].text

    def test_accepts_changes_of_a_local_tensor(self, model: Any, tmp_path: Path) -> None:
        rounds = Rounds(model, tmp_path, keep_local=("teacher.*",))
        rounds.warnings(lambda: self.train(model))
        model.teacher.weight += 1

        assert rounds.warnings(lambda: self.train(model)) == []

    def test_accepts_a_cast_and_a_shared_tensor_that_is_frozen_later(
        self, model: Any, tmp_path: Path
    ) -> None:
        rounds = Rounds(model, tmp_path)
        model.student.requires_grad_(False)

        assert rounds.warnings(lambda: self.train(model.double())) == []


class TestRounding:
    @staticmethod
    def warnings(model: Any, inputs: Any, learning_rate: float, directory: Path) -> list[Notice]:
        optimizer = torch.optim.Adam(model.parameters(), learning_rate)

        def train() -> None:
            for _ in range(3):
                optimizer.zero_grad()
                (model(inputs) - 1).square().mean().backward()
                optimizer.step()

        rounds = Rounds(model, directory)
        return rounds.warnings(train) + rounds.warnings(train)

    @pytest.mark.parametrize(
        ("dtype", "learning_rate", "is_lost"),
        [("bfloat16", 2e-5, True), ("bfloat16", 1e-3, False), ("float32", 2e-5, False)],
    )
    def test_recommends_autocast_once_if_most_steps_are_lost(
        self, dtype: str, learning_rate: float, is_lost: bool, tmp_path: Path
    ) -> None:
        model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        inputs = torch.randn(32, 64, dtype=getattr(torch, dtype))

        warnings = self.warnings(model.to(inputs.dtype), inputs, learning_rate, tmp_path)

        assert codes(warnings) == ["weights-unchanged"] * is_lost
        assert all("torch.autocast" in warning.text for warning in warnings)

    def test_recommends_autocast_if_nothing_moves(self, tmp_path: Path) -> None:
        inputs = torch.randn(32, 4).bfloat16()

        warnings = self.warnings(nn.Linear(4, 1).bfloat16(), inputs, 1e-9, tmp_path)

        assert warnings[0].code == "weights-unchanged"
        assert "torch.autocast" in warnings[0].text

    def test_accepts_unused_rows_of_an_embedding(self, tmp_path: Path) -> None:
        model = nn.Embedding(1000, 16).bfloat16()

        assert self.warnings(model, torch.arange(20), 1e-2, tmp_path) == []

    def test_accepts_features_that_a_device_lacks(self, tmp_path: Path) -> None:
        inputs = torch.zeros(8, 500).bfloat16()
        inputs[:, :10] = 1

        assert self.warnings(nn.Linear(500, 4).bfloat16(), inputs, 1e-3, tmp_path) == []
