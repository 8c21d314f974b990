import numpy as np
import pytest
from support.attack_samples import view_of
from support.samples import fresh_rng

from comlad.algorithms.attacks._faults import Constant, Gaussian, NonFinite, Zero

OWN = np.full(20_000, 3.0)


def test_constants_are_the_same_in_every_coordinate() -> None:
    view = view_of([[1, 2], [3, 4]])

    assert Zero()(view).tolist() == [0, 0]
    assert Constant()(view).tolist() == [-100, -100]
    assert Constant(7)(view).tolist() == [7, 7]
    assert NonFinite("-inf")(view).tolist() == [-np.inf, -np.inf]
    assert np.isnan(NonFinite()(view)).all()


@pytest.mark.parametrize(
    ("attack", "mean", "deviation"),
    [
        (Gaussian(2.0, relative=False), 0, 2),
        (Gaussian(2.0, "own", relative=False), 3, 2),
        (Gaussian(2.0), 0, 6),
        (Gaussian(2.0, "own"), 3, 6),
        (Gaussian(0.0, "own"), 3, 0),
    ],
)
def test_noise_has_its_mean_and_deviation(attack: Gaussian, mean: float, deviation: float) -> None:
    vector = attack(view_of([OWN, OWN]))

    # Six standard errors of 20 000 draws.
    assert vector.mean() == pytest.approx(mean, abs=6 * deviation / 20_000**0.5)
    assert vector.std() == pytest.approx(deviation, rel=6 / 40_000**0.5)


def test_noise_is_drawn_from_the_devices_generator() -> None:
    noise = Gaussian(2.0, relative=False)(view_of([OWN, OWN], seed=8))

    assert noise.tolist() == (2 * fresh_rng(8).standard_normal(20_000)).tolist()
