"""Every preset trains with its defaults. A new preset is tested as soon as it is registered."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from support.overrides import with_assignments
from support.simulated_rounds import simulate

from benchmarks.defaults import LITTLE_TRAINING, METHODS, MUCH_TRAINING, NETWORKS, Case, main, train
from comlad.config.overrides import Override
from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.long

# fedavg runs with the plain mean, and sparseloco is meant for trusted devices.
UNDEFENDED = ("fedavg", "sparseloco")
VOTE = "low-bandwidth"
METHODS_AND_ATTACKS = [
    *((preset, False) for preset in METHODS),
    *((preset, True) for preset in METHODS if preset not in UNDEFENDED),
]
SPARSE_KEYS = ["", "preset.bits=1", "preset.bits_per_parameter=1", "preset.decay=1"]
VARIANTS = [
    *(f"preset=sparseloco {key}" for key in [*SPARSE_KEYS, "devices.overlap=true"]),
    *(f"preset=robust-fine-tuning {key}" for key in [*SPARSE_KEYS, "devices.overlap=true"]),
    *(f"preset=diloco preset.bits={bits}" for bits in (1, 32)),
    *(f"preset=streaming-diloco preset.{key}" for key in ("fragments=2", "fragments=8", "bits=1")),
]
# On the quadratic problem, one step at a rate of 1 reaches a device's optimum exactly.
EXACT_STEP = "local.optimizer.learning_rate=1"
STEP_WITH_MOMENTUM = "local.optimizer.learning_rate=0.1 local.optimizer.momentum=0.9"


def regression_cases() -> Iterator[Case]:
    """Each preset with every pair of a problem, an amount of training and an attacker."""
    for preset in METHODS:
        has_defense = preset not in UNDEFENDED
        yield Case(preset, "regression", LITTLE_TRAINING, is_attacked=has_defense)
        yield Case(preset, "regression", MUCH_TRAINING)
        yield Case(preset, "regression-momentum", MUCH_TRAINING, is_attacked=has_defense)
        if preset != VOTE:  # the local momentum adds to the estimator's, which delays the signs
            yield Case(preset, "regression-momentum", LITTLE_TRAINING)


@pytest.mark.parametrize("case", list(regression_cases()), ids=repr)
def test_trains_a_regression(case: Case) -> None:
    losses = train(case, overrides=[Override("rounds", 40)]).losses

    # The losses are relative to the initial loss. The first steps of a vote overshoot, because
    # they are longer than the distance to the optimum.
    assert case.preset == VOTE or max(losses) < 1.1
    assert losses[-1] < 0.6


@pytest.mark.parametrize(("preset", "is_attacked"), METHODS_AND_ATTACKS)
class TestEveryPreset:
    @pytest.mark.torch
    @pytest.mark.parametrize("problem", NETWORKS)
    @pytest.mark.parametrize("steps", [LITTLE_TRAINING, MUCH_TRAINING // 2])
    def test_trains_a_network(
        self, preset: str, is_attacked: bool, problem: str, steps: int
    ) -> None:
        pytest.importorskip("torch")

        result = train(
            Case(preset, problem, steps, is_attacked), overrides=[Override("rounds", 15)]
        )

        assert max(result.losses) < 1.1
        assert result.losses[-1] < (1 if steps == LITTLE_TRAINING else 0.95)
        if problem == "cnn":
            variances = result.buffers[8:16]  # they follow the means of the eight channels
            assert np.all(variances > 0)


def final_quadratic_loss(settings: str) -> float:
    """The loss after 120 rounds, divided by the initial loss. Its minimum is about 0.01."""
    tables: dict[str, Any] = {
        "rounds": 120,
        "devices": {"count": 4},
        "problem": {"kind": "quadratic", "dimension": 300, "heterogeneity": 0.1},
        "local": {"optimizer": {"kind": "sgd", "clip": 0.0}},
    }
    run = prepare(read_experiment(with_assignments(tables, settings.split())))
    *_, (state, _) = simulate(run)
    return run.objective.loss(state.model) / run.objective.loss(run.initial_model())


@pytest.mark.parametrize("local", [EXACT_STEP, STEP_WITH_MOMENTUM])
@pytest.mark.parametrize("variant", VARIANTS)
def test_converges_with_any_preset_keys(variant: str, local: str) -> None:
    assert final_quadratic_loss(f"{variant} {local}") < 0.1


@pytest.mark.parametrize(
    ("settings", "converges"),
    [
        (f"preset=robust-fine-tuning step.learning_rate=1.8 {EXACT_STEP}", True),
        (f"preset=robust-fine-tuning step.learning_rate=2.2 {EXACT_STEP}", False),
        (f"preset=diloco step.momentum=0.9 step.learning_rate=1.3 {EXACT_STEP}", True),
        (f"preset=diloco step.momentum=0.9 step.learning_rate=1.4 {EXACT_STEP}", False),
        (f"preset=diloco step.momentum=0.9 {STEP_WITH_MOMENTUM}", False),
        (f"preset=diloco step.momentum=0.9 {STEP_WITH_MOMENTUM} local.steps=10", True),
        (f"preset=sparseloco estimator.into=update {EXACT_STEP}", False),
    ],
)
def test_has_the_documented_stability_limits(settings: str, converges: bool) -> None:
    assert (final_quadratic_loss(settings) < 1) == converges


def test_prints_a_table(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    options = ["--seeds=1", "--presets=diloco", "--problems=regression", "--set=rounds=2"]
    monkeypatch.setattr("sys.argv", ["defaults", *options])

    main()

    assert "| regression, 20 |" in capsys.readouterr().out  # MUCH_TRAINING is 20 steps
