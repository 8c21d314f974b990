"""The claims about Byz-DM21, on synthetic results that do and do not support them."""

import math
from collections.abc import Callable

import numpy as np
import pytest
from scipy.optimize import minimize
from scipy.special import expit
from support.study_samples import made_up, result

from comlad.experiment.toml_tables import read_experiment
from comlad_cli.study.claims import judge
from comlad_cli.study.file import read_study, study_file
from comlad_cli.study.run_result import RunResult
from comlad_cli.study.shipped.dm21 import final_gradient, rate, straightness
from comlad_server.setup.prepare import prepare


def verdicts(name: str, outcome: Callable[..., RunResult]) -> list[bool]:
    """Whether each claim of a study holds."""
    return [claim.holds for claim in judge(made_up(read_study(study_file(name)), outcome))]


def steady(**metrics: float) -> RunResult:
    """A run whose metrics never change."""
    return result(10, **{name: [value] * 21 for name, value in metrics.items()})


def step_limit(eta: float) -> float:
    """The largest stable step size on a9a, whose curvature is 0.062."""
    return eta * (2 - eta) / (1 - eta) ** 2 / 0.062


def test_averages_the_last_rounds() -> None:
    run = result(gradient_norm=[2.0, *([1.0] * 60), *([0.5] * 40)])

    assert final_gradient(run) == pytest.approx(0.25)  # the squared norm in the last 40% of rounds


@pytest.mark.parametrize("factor", [0.9, 0.5])
def test_fits_a_line_to_the_logarithm_of_the_loss(factor: float) -> None:
    run = result(loss=[factor**number for number in range(60)])

    assert rate(run) == pytest.approx(factor)
    assert straightness(run) == pytest.approx(1)


@pytest.mark.parametrize(
    ("broken", "expected"),
    [
        ("none", [True, True, True, True]),
        ("Byz-DM21, η = 0.05", [False, True, True, True]),
        ("Byz-VR-DM21", [True, False, False, True]),
        ("Byz-EF21-SGDM", [True, True, True, False]),
    ],
)
def test_one_attack_suffices_to_fail_a_method(broken: str, expected: list[bool]) -> None:
    def outcome(attack: str, method: str, seed: int) -> RunResult:
        if (attack, method) == ("IPM", broken):
            return RunResult(failure="diverged", verdict="diverged")
        if method == "Byz-DM21":
            return steady(loss=0.9, accuracy=0.75)
        return steady(loss=0.37, accuracy=0.84)

    assert verdicts("dm21", outcome) == expected


@pytest.mark.parametrize(
    ("oscillating", "expected"),
    [
        (("1.5 × limit",), [True, True]),
        (("1.5 × limit", "VR"), [True, False]),
        (("1.5 × limit", "0.08, 0.5 × limit"), [False, True]),
    ],
)
def test_the_step_limit_separates_the_losses(
    oscillating: tuple[str, ...], expected: list[bool]
) -> None:
    def outcome(setting: str, seed: int) -> RunResult:
        return steady(loss=0.6 if setting.endswith(oscillating) else 0.37)

    assert verdicts("dm21-step-limit", outcome) == expected


def test_the_step_sizes_lie_where_their_labels_say() -> None:
    for variant in read_study(study_file("dm21-step-limit")).variants():
        multiple = variant.tables["step"]["learning_rate"] / step_limit(
            variant.tables["estimator"]["eta"]
        )

        assert f"{multiple:.1f} × limit" in str(variant)


# The claims compare squared norms: they require 1 / single² < 0.8 and halved² < 1.15.
@pytest.mark.parametrize(
    ("single", "halved", "expected"),
    [(1.4, 1.0, [True, True]), (1.05, 1.0, [False, True]), (1.4, 1.2, [True, False])],
)
def test_compares_neighborhoods(single: float, halved: float, expected: list[bool]) -> None:
    norms = {"Byz-DM21": 1.0, "Byz-EF21-SGDM": single, "Byz-EF21-SGDM, η/2": halved}

    found = verdicts("dm21-neighborhood", lambda method, _: steady(gradient_norm=norms[method]))

    assert found == expected


@pytest.mark.parametrize(
    ("noisy", "expected"), [("Byz-EF21", [True, True]), ("Byz-VR-DM21", [False, False])]
)
def test_small_batches_suffice_thanks_to_momentum(noisy: str, expected: list[bool]) -> None:
    def outcome(batch: str, method: str, seed: int) -> RunResult:
        return steady(accuracy=0.7 if (batch, method) == ("b = 1", noisy) else 0.84)

    assert verdicts("dm21-batches", outcome) == expected


# A quarter of η must leave less than 0.4 of the error. These exponents leave 0.25 and 0.5.
@pytest.mark.parametrize(("exponent", "holds"), [(1.0, True), (0.5, False)])
def test_the_estimation_error_must_fall_with_eta(exponent: float, holds: bool) -> None:
    def outcome(method: str, momentum: str, seed: int) -> RunResult:
        return steady(estimate_error=math.pow(float(momentum.removeprefix("η = ")), exponent))

    assert verdicts("dm21-variance", outcome) == [holds, True, True]


# The loss must fall below 1e-3 of its initial value: 0.8¹⁰⁰ ≈ 2e-10, but 0.99¹⁰⁰ ≈ 0.37.
@pytest.mark.parametrize(("fall", "holds"), [(0.8, True), (0.99, False)])
def test_linear_convergence_needs_a_falling_line(fall: float, holds: bool) -> None:
    found = verdicts("dm21-linear", lambda *_: result(loss=[fall**t for t in range(101)]))

    assert found == [holds]


@pytest.mark.long
def test_the_report_states_the_optimum_and_the_curvature_of_a9a() -> None:
    study = read_study(study_file("dm21"))
    tables = {**study.experiment, "devices": {"count": 12}, "attack": {"kind": "zero"}}
    prepared = prepare(read_experiment(tables))
    objective = prepared.objective
    subsets = np.arange(12)

    def gradient(model: np.ndarray) -> np.ndarray:
        return np.asarray(objective.gradients(model, subsets).mean(axis=0))

    def loss(model: np.ndarray) -> float:
        return float(objective.evaluate(model)["loss"] or 0)

    start = np.zeros(objective.dimension)
    optimum = minimize(loss, start, jac=gradient, method="L-BFGS-B").x
    features = prepared.data.train["features"]
    probabilities = expit(features @ optimum)
    slopes = probabilities * (1 - probabilities)
    hessian = features.T @ (slopes[:, np.newaxis] * features) / len(features)
    curvature = np.linalg.eigvalsh(hessian)[-1] + 5.6e-4  # the experiment's regularization

    text = " ".join(study.text.split())
    # Of the 16,281 test samples of a9a, 3,846 are positive.
    assert f"{1 - 3846 / 16281:.3f} for the majority class" in text
    assert f"{objective.evaluate(optimum)['accuracy']:.3f} at the optimum" in text
    assert f"at the optimum is {curvature:.3f}" in text
    assert f"γ = {step_limit(0.01):.2f} for η = 0.01, and {step_limit(0.05):.1f} for" in text
