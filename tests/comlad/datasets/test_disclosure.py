"""The scales that devices state, and the common ones."""

from dataclasses import replace

import numpy as np
import pytest
from samples import fresh_rng

from comlad.datasets import (
    SampleData,
    Samples,
    Scales,
    disclosed_scales,
    open_columns,
    scale_warnings,
    with_common_scales,
    with_test_scales,
)
from comlad.problems import RidgeRegression

PROBLEM = SampleData(data="devices", columns=("weight",), classes=2)


def column(*values: float) -> Samples:
    return Samples(np.array(values)[:, None], np.zeros(len(values)))


def common(f: int, *stated: tuple[float, float]) -> tuple[float, float, str]:
    """The common mean and deviation, and the warnings."""
    scales = {i: Scales(*np.array(each, float)[:, None]) for i, each in enumerate(stated)}
    problem, warnings = with_common_scales(PROBLEM, scales, f)
    (mean,), (deviation,) = problem.means or (), problem.deviations or ()
    return mean, deviation, "\n".join(warnings)


def test_a_device_states_rounded_numbers_of_five_samples_or_more() -> None:
    stated = disclosed_scales(PROBLEM, column(61.3, 70.2, 88.8, 75.1, 66.9))  # 72.46 ± 9.32

    assert np.array(stated).tolist() == [[72], [9]]
    assert disclosed_scales(PROBLEM, column(61.3, 70.2, 88.8, 75.1)) is None


def test_only_scales_that_the_experiment_lacks_are_asked_for() -> None:
    regression = RidgeRegression(data="devices", columns=("weight",))

    assert open_columns(regression) == ("weight", "label")
    assert open_columns(replace(regression, means=(1,), deviations=(1,))) == ("label",)
    assert open_columns(replace(regression, standardize=False)) == ()
    assert open_columns(replace(PROBLEM, columns=None, shape=(8, 8))) == ()


def test_without_trimming_the_scales_are_those_of_all_samples() -> None:
    values = fresh_rng().normal([[0], [5], [40]], [[1], [0], [3]], (3, 50))

    mean, deviation, _ = common(0, *((row.mean(), row.std()) for row in values))

    assert (mean, deviation) == pytest.approx((values.mean(), values.std()))


@pytest.mark.parametrize("attack", [(1e100, 1e100), (-1e100, 0), (70, 0), (70, 1e-300)])
def test_f_devices_cannot_leave_the_honest_range(attack: tuple[float, float]) -> None:
    mean, deviation, _ = common(2, (68, 9), attack, (70, 10), attack, (72, 11))

    assert 68 <= mean <= 72
    assert 9 <= deviation <= np.hypot(11, 4)


def test_a_column_that_varies_on_one_device_is_kept() -> None:
    mean, deviation, warning = common(1, *[(0.1, 0)] * 4, (0.5, 0.5))

    assert (mean, deviation) == (0.1, 1)
    assert warning.startswith("weight: ")


def test_warns_of_another_unit() -> None:
    scaled = replace(PROBLEM, means=(70,), deviations=(10,))

    assert common(1, (70, 9), (70_000, 9000), (72, 9))[2].startswith("weight: devices 1 ")
    assert scale_warnings(scaled, {1: column(60_000, 80_000)})[0].startswith("weight: ")
    assert scale_warnings(scaled, {1: column(40, 140)}) == []


def test_too_few_devices_set_no_scale() -> None:
    mean, deviation, warning = common(1, (70, 9), (1e9, 1e9))

    assert (mean, deviation) == (0, 1)
    assert "[problem] means and deviations" in warning


def test_warns_of_a_column_that_is_constant_at_the_server() -> None:
    problem, (warning,) = with_test_scales(PROBLEM, column(0, 0))

    assert problem.deviations == (1,)
    assert warning.startswith("weight: ")
    (warning,) = scale_warnings(replace(problem, deviations=(0,)), {0: column(0, 1)})
    assert warning.startswith("weight: ")
