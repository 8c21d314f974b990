"""The claims of the Byz-DM21 paper, on synthetic results that do and do not support them."""

import math
from collections.abc import Callable, Sequence

import numpy as np
import pytest
from support.study_samples import made_up, result

from comlad_lab.study import RunResult, read_study, study_file
from comlad_lab.study._claims import judge
from comlad_lab.study.shipped.dm21 import final_gradient, rate, root_mean_gradient, straightness

ROUNDS = 50


def verdicts(name: str, outcome: Callable[..., RunResult]) -> dict[str, bool]:
    """Map the text of each claim to True if it holds."""
    study = read_study(study_file(name))
    if study.tune is not None:
        labels = {tuple(variant.labels.values())[:-1] for variant in study.variants()}
        study = study.with_choice(dict.fromkeys(labels, "γ = 0.5"))
    return {verdict.text: verdict.holds for verdict in judge(made_up(study, outcome))}


def towards(end: float, rounds: int = ROUNDS) -> RunResult:
    """A run whose loss and gradient norm go from 1 to `end` and stay there."""
    values = [1.0, *np.geomspace(1, end, rounds // 2), *([end] * (rounds - rounds // 2))]
    return result(loss=values, gradient_norm=values)


def test_of_a_run_are_averages_of_its_last_rounds() -> None:
    run = result(gradient_norm=[2.0, *([1.0] * 79), *([0.5] * 20), 0.5])

    assert final_gradient(run) == pytest.approx(0.25)


def test_the_theory_bounds_the_mean_over_all_steps() -> None:
    assert root_mean_gradient(result(gradient_norm=[3.0, 4.0, 99.0])) == math.sqrt(12.5)


@pytest.mark.parametrize("factor", [0.9, 0.5])
def test_fits_a_line_to_the_logarithm_of_the_loss(factor: float) -> None:
    run = result(loss=[factor**number for number in range(60)])

    assert rate(run) == pytest.approx(factor)
    assert straightness(run) == pytest.approx(1)


def ends(method: str) -> float:
    """A final value for each method that agrees with the paper."""
    known = {"naive SGD": 2.0, "Byz-EF21-SGDM": 0.02, "Byz-DM21, Rand-k": 0.03}
    return known.get(method, 0.01)


class TestAttacks:
    def test_hold_if_the_runs_agree(self) -> None:
        found = verdicts("dm21", lambda attack, method, seed: towards(ends(method)))

        assert [text for text, holds in found.items() if not holds] == []

    def test_fail_if_the_methods_are_swapped(self) -> None:
        swapped = {"Byz-DM21": 2.0, "Byz-VR-DM21": 2.0, "naive SGD": 0.01}

        found = verdicts("dm21", lambda attack, method, seed: towards(swapped.get(method, 1.0)))

        assert [text for text, holds in found.items() if holds] == []

    def test_are_judged_if_runs_diverge(self) -> None:
        run = result(loss=[1.0, math.nan], gradient_norm=[1.0, math.nan])
        diverged = RunResult(
            run.rounds, run.metrics, run.uplink, run.seconds, failure="diverged", verdict="diverged"
        )

        found = verdicts(
            "dm21", lambda attack, method, _: diverged if method == "naive SGD" else towards(0.01)
        )

        held = {text.partition(" (")[0]: holds for text, holds in found.items()}
        assert held["Byz-DM21 converges to a neighborhood under every attack"]
        assert held["naive SGD fails to converge under some attack"]


@pytest.mark.parametrize("as_claimed", [True, False])
def test_rates_are_judged_by_their_slopes(as_claimed: bool) -> None:
    def outcome(label: str, seed: int) -> RunResult:
        rounds = int(label.rpartition("= ")[2])
        is_first = label.startswith("Byz-DM21")
        exponent = -1 / 4 if is_first == as_claimed else -1 / 3
        return result(gradient_norm=[rounds**exponent] * 2)

    assert {*verdicts("dm21-rates", outcome).values()} == {as_claimed}


@pytest.mark.parametrize(("fall", "holds"), [(0.8, True), (0.99, False)])
def test_linear_convergence_needs_a_falling_line(fall: float, holds: bool) -> None:
    found = verdicts("dm21-linear", lambda *_: result(loss=[fall**t for t in range(101)]))

    assert [*found.values()] == [holds, holds]


def test_variance_is_judged_by_the_slope_of_the_error() -> None:
    def outcome(split: str, method: str, momentum: str, seed: int) -> RunResult:
        eta = float(momentum.removeprefix("η = "))
        lag = 0.0 if method == "Byz-VR-DM21" else 1e-5 / eta
        return result(estimate_error=[eta + lag] * 20, gradient_norm=[1.0] * 20)

    found = verdicts("dm21-variance", outcome)

    assert [*found.values()] == [True, True, True]


def norms(values: Sequence[float]) -> RunResult:
    return result(gradient_norm=values)


def test_redrawn_devices_hurt_methods_with_history() -> None:
    def outcome(method: str, attack: str, devices: str, seed: int) -> RunResult:
        hurt = "+ LAD" in method and attack == "SF" and devices == "redrawn"
        return norms([2.0 if hurt else 1.0] * 20)

    sign_flip, alie, stateless, over_lad = verdicts("dm21-redrawn", outcome).values()

    assert (sign_flip, alie, stateless, over_lad) == (True, False, True, False)


def test_small_batches_suffice_thanks_to_momentum() -> None:
    def outcome(method: str, batch: str, seed: int) -> RunResult:
        noisy = method == "Byz-EF21-SGD" and batch == "b = 1"
        return norms([9.0 if noisy else 1.0] * 20)

    assert [*verdicts("dm21-batches", outcome).values()] == [True, True]
