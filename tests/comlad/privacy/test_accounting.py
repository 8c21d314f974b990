import json
import math
import subprocess
import sys
from pathlib import Path

import pytest
from scipy.special import log_ndtr

from comlad.privacy import Privacy, epsilon_of, mu_of
from comlad.privacy._accounting import MAX_EPSILON, MIN_DELTA

_PLD = """
import json, sys
sys.path.insert(0, sys.argv[1])
from dp_accounting import GaussianDpEvent, pld
for releases, delta in json.loads(sys.argv[2]):
    accountant = pld.PLDAccountant()
    for sigma, count in releases:
        accountant.compose(GaussianDpEvent(sigma), count)
    print(accountant.get_epsilon(delta))
"""


@pytest.mark.parametrize(("mu", "epsilon"), [(0, 0), (1, 4.377), (2, 9.997), (50, math.inf)])
def test_has_the_epsilon_of_the_closed_form(mu: float, epsilon: float) -> None:
    assert round(epsilon_of(mu, 1e-5), 3) == epsilon


@pytest.mark.parametrize(
    ("epsilon", "mu", "sigma", "replaced"),
    [
        (1, 0.26805, 37.306, 2.2),
        (2, 0.50155, 19.938, 4.4),
        (4, 0.92493, 10.812, 9.1),
        (8, 1.66603, 6.002, 19.1),
    ],
)
def test_has_the_noise_of_the_closed_form(
    epsilon: float, mu: float, sigma: float, replaced: float
) -> None:
    assert round(mu_of(epsilon, 1e-5), 5) == mu
    assert round(Privacy(epsilon).sigma(100), 3) == sigma
    assert round(epsilon_of(2 * mu, 1e-5), 1) == replaced  # by a record with other values


@pytest.mark.parametrize("epsilon", [1e-3, 1, MAX_EPSILON])
@pytest.mark.parametrize("delta", [MIN_DELTA, 1e-5, 0.5])
def test_is_exact_at_the_ends_of_its_range(epsilon: float, delta: float) -> None:
    mu = mu_of(epsilon, delta)

    first, second = log_ndtr([-epsilon / mu + mu / 2, -epsilon / mu - mu / 2])
    assert math.exp(first) * -math.expm1(epsilon + second - first) / delta == pytest.approx(1)


@pytest.mark.long
def test_agrees_with_the_pld_accountant_of_dp_accounting(tmp_path: Path) -> None:
    # Beside the environment, in which it would replace attrs by an old version.
    packages = "dp-accounting==0.6.0", "absl-py", "attrs", "dm-tree", "mpmath", "wrapt"
    install = "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--target"
    subprocess.run([sys.executable, *install, tmp_path, *packages], check=True)
    cases = [([(Privacy(epsilon).sigma(100), 100)], 1e-5) for epsilon in (1, 8)]
    cases += [([(5.0, 50)], 1e-8), ([(10.0, 100), (37.0, 300)], 1e-5)]

    lines = subprocess.check_output([sys.executable, "-c", _PLD, tmp_path, json.dumps(cases)])

    ours = [epsilon_of(sum(t / s**2 for s, t in runs) ** 0.5, delta) for runs, delta in cases]
    assert [*map(float, lines.split())] == pytest.approx(ours, abs=5e-5)
