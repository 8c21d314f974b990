"""The exact convergence rates of Byz-DM21 and its relatives on a noisy quadratic.

One device minimizes f(x) = x²/2 from x_0 = 1, and each gradient has independent noise of variance
1. There is no attack and no compression. A round is then a linear map of the state (x, v, u) and
the noise, where v and u are the two momenta, so the expectation

    ε² = (1/T) Σ_{t<T} E ∇f(x_t)²

needs no sampling. For each T, we minimize it over a grid of constant γ and η.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad_cli.output.figures import COLORS, StyledFigure, drawing
from comlad_cli.output.tables import Table
from comlad_cli.study.shipped.calculation import Calculation
from comlad_cli.study.shipped.verdicts import PaperFinding, Statement, calculated

Floats = NDArray[np.float64]

# The minimum of T ε⁴ for Byz-VR-DM21 as η approaches 0; `_DERIVATION` explains it.
VR_CONSTANT = 4 * math.sqrt(7) - 10

# T is a power of two. The exponents are fitted to the largest values, from 2^17 to 2^23.
_DOUBLINGS = range(8, 24)
_FITTED_COUNT = 7


@dataclass(frozen=True, slots=True)
class Recursion:
    """A momentum method.

    Args:
        has_second_momentum: If False, the model steps along the first momentum.
        corrects_first: Whether the first momentum adds the change of the gradient, as in STORM.
        corrects_second: Whether the second momentum adds it too. No paper's method does.
    """

    has_second_momentum: bool = True
    corrects_first: bool = False
    corrects_second: bool = False

    def second_weight(self, eta: Floats) -> Floats:
        """The weight of the first momentum in the update of the second."""
        return eta if self.has_second_momentum else np.ones_like(eta)


_DM21 = "Byz-DM21"
_VR = "Byz-VR-DM21"
_FULLY_CORRECTED = "both momenta corrected"
RECURSIONS = {
    "EF21-SGDM": Recursion(has_second_momentum=False),
    _DM21: Recursion(),
    _VR: Recursion(corrects_first=True),
    _FULLY_CORRECTED: Recursion(corrects_first=True, corrects_second=True),
}

# Maps each start to the size of the first batch for a given T. Both momenta begin at the gradient
# of that batch. None means that they begin at zero, which is comlad's default.
_ONE_SAMPLE = "1 sample"
_GROWING_BATCH = "T^(1/3) samples"
_EXACT = "exact gradient"
_STARTS: Mapping[str, Callable[[int], float | None]] = {
    "zero": lambda rounds: None,
    _ONE_SAMPLE: lambda rounds: 1.0,
    _GROWING_BATCH: lambda rounds: rounds ** (1 / 3),
    _EXACT: lambda rounds: math.inf,
}

_DERIVATION = """\
## Why variance reduction does not change the rate

The correction removes the lag of the first momentum, but the second momentum still lags by 1/η
rounds. Start from the exact gradient, and let k = γ/η. For small η and in the time τ = ηt, the
model follows d²x/dτ² + dx/dτ + kx = −ke, where e is the noise of the first momentum. The initial
distance and the noise then contribute

ε² ≈ (k − 1 + 1/k) / (2ηT) + ηk / (k + 2).

The minimum over η is T ε⁴ = 2(k² − k + 1)/(k + 2). It is smallest at k = √7 − 2, where it equals
4√7 − 10 = 0.58. The grid search uses exact expectations, and comes within 2 % of this value for
large T.

**We have not read the paper's theorem.** It may use a different recursion, parameters that change
over time, or a different measure. This page covers only the recursion in the authors' released
code, with constant parameters. comlad implements that recursion unchanged."""


class Sums(NamedTuple):
    """The sum of E x_t² over the first T rounds, for each of P pairs (γ, η).

    Attributes:
        rounds: T.
        of_start: The sum without noise, as a quadratic form of the initial state; shape (P, 3, 3).
        of_noise: The sum that the noise adds; shape (P,).
    """

    rounds: int
    of_start: Floats
    of_noise: Floats

    def mean_square(self, initial_moments: Floats) -> Floats:
        """ε² for the second moments of the initial state; infinite if the method diverges."""
        total = (self.of_start * initial_moments).sum(axis=(1, 2)) + self.of_noise
        return np.where(total > 0, total / self.rounds, np.inf)


def rates() -> Calculation:
    """Calculate the smallest ε of each method for T up to 2^23, and check the paper's rates."""
    gamma, eta = _parameter_grid()
    # ε over T, indexed as `best[method, start][rounds]`.
    best: dict[tuple[str, str], dict[int, float]] = {}
    for method, recursion in RECURSIONS.items():
        for start, rounds, epsilon in _smallest_errors(recursion, gamma, eta):
            best.setdefault((method, start), {})[rounds] = epsilon

    return Calculation(
        name="dm21-rates",
        title="Exact convergence rates on a noisy quadratic",
        setting="One device minimizes f(x) = x²/2 from x = 1 with gradient noise of variance 1, "
        "without attacks or compression. ε² is the expected squared gradient, averaged over T "
        f"rounds. For each T, it is calculated exactly and minimized over {len(eta):,} pairs of "
        "constant γ and η.",
        findings=list(_check_rates(best)),
        rows=[
            {"method": method, "start": start, "rounds": rounds, "epsilon": epsilon}
            for (method, start), errors in best.items()
            for rounds, epsilon in errors.items()
        ],
        draw=partial(_draw, best),
        remarks=[
            _exponent_table(best).to_markdown(),
            "The exponent p of T ∝ ε^p, fitted for T from 2^17 to 2^23. Each column names the "
            "initial value of the momenta: zero, or the gradient of a first batch, which T does "
            "not count. With both momenta corrected, an exact first gradient removes all noise "
            "from this problem as η approaches 0, so that cell is not a rate for other problems.",
            _DERIVATION,
        ],
    )


def transition(recursion: Recursion, gamma: Floats, eta: Floats) -> Floats:
    """Return the matrices that map (x, v, u, noise) to the next (x, v, u); shape (P, 3, 4).

    Args:
        recursion: The method.
        gamma: The step sizes, of shape (P,).
        eta: The momentum parameters, of shape (P,).
    """
    gamma = gamma[:, np.newaxis]
    eta = eta[:, np.newaxis]
    weight = recursion.second_weight(eta)
    x, v, u, noise = np.eye(4)

    # The curvature is 1, so the gradient changes by as much as the model.
    change = -gamma * u
    new_x = x + change
    carried_v = v + change if recursion.corrects_first else v
    new_v = (1 - eta) * carried_v + eta * (new_x + noise)
    carried_u = u + change if recursion.corrects_second else u
    new_u = (1 - weight) * carried_u + weight * new_v
    return np.stack([new_x, new_v, new_u], axis=1)


def initial_moments(recursion: Recursion, eta: Floats, batch_size: float | None) -> Floats:
    """Return the second moments of (x, v, u) after the first gradient; shape (P, 3, 3).

    Args:
        recursion: The method.
        eta: The momentum parameters, of shape (P,).
        batch_size: The size of the batch at whose gradient both momenta start. If None, they start
            at zero and are updated with one sample.
    """
    # The coefficients of the first gradient in x, v and u.
    coefficients = np.zeros((len(eta), 3))
    if batch_size is None:
        coefficients[:, 1] = eta
        coefficients[:, 2] = eta * recursion.second_weight(eta)
        variance = 1.0
    else:
        coefficients[:, 1:] = 1
        variance = 1 / batch_size

    mean = coefficients + np.array([1, 0, 0])  # x_0 and the mean of the gradient are both 1
    return _outer(mean) + variance * _outer(coefficients)


def doubled_sums(matrices: Floats) -> Iterator[Sums]:
    """Yield the sums for T = 1, 2, 4, … without end, given the result of `transition`."""
    power = matrices[..., :3]  # the map of T rounds without noise
    covariance = _outer(matrices[..., 3])  # of the state, due to T rounds of noise
    of_start = np.zeros_like(power)
    of_start[:, 0, 0] = 1
    sums = Sums(rounds=1, of_start=of_start, of_noise=np.zeros(len(power)))

    while True:
        yield sums

        # The second half repeats the first, but starts from the state that the first half leaves.
        transposed = power.swapaxes(1, 2)
        carried_noise = (sums.of_start * covariance).sum(axis=(1, 2))
        sums = Sums(
            rounds=2 * sums.rounds,
            of_start=sums.of_start + transposed @ sums.of_start @ power,
            of_noise=2 * sums.of_noise + carried_noise,
        )
        covariance = covariance + power @ covariance @ transposed
        power = power @ power


def _parameter_grid() -> tuple[Floats, Floats]:
    """γ and η, each of shape (P,). No method is stable for γη above 4."""
    eta, product = np.meshgrid(np.geomspace(1e-7, 1, 85), np.geomspace(1e-12, 4, 152))
    return (product / eta).ravel(), eta.ravel()


def _smallest_errors(
    recursion: Recursion, gamma: Floats, eta: Floats
) -> list[tuple[str, int, float]]:
    """Return the start, T and the smallest ε on the grid, for each start and T."""
    errors = []
    all_sums = doubled_sums(transition(recursion, gamma, eta))
    with np.errstate(over="ignore", invalid="ignore"):  # unstable pairs overflow
        for doublings, sums in zip(range(_DOUBLINGS.stop), all_sums, strict=False):
            if doublings not in _DOUBLINGS:
                continue
            for start, batch_size_for in _STARTS.items():
                moments = initial_moments(recursion, eta, batch_size_for(sums.rounds))
                errors.append((start, sums.rounds, math.sqrt(sums.mean_square(moments).min())))
    return errors


def _check_rates(best: Mapping[tuple[str, str], Mapping[int, float]]) -> Iterator[PaperFinding]:
    exponents = {key: _exponent(errors) for key, errors in best.items()}

    plain = exponents[_DM21, _ONE_SAMPLE]
    yield calculated(
        Statement(
            f"{_DM21} reaches an ε-stationary point in O(ε⁻⁴) rounds",
            criterion="an exponent of −4.1 or better",
            paper="Byz-DM21",
            place="Abstract",
        ),
        holds=plain >= -4.1,
        evidence="On one noisy quadratic without attackers or compression, the exponent is "
        f"{_signed(plain)}, which agrees with the bound but does not prove it.",
    )

    reduced = max(exponents[_VR, start] for start in _STARTS)
    constant = min(_constant(best[_VR, start]) for start in _STARTS)
    yield calculated(
        Statement(
            f"{_VR} reaches an ε-stationary point in O(ε⁻³) rounds",
            criterion="an exponent of −3.1 or better, with some start",
            paper="Byz-DM21",
            place="Abstract",
        ),
        holds=reduced >= -3.1,
        evidence="With constant parameters and for small ε, the released recursion needs "
        f"T ≥ {VR_CONSTANT:.2f} ε⁻⁴ on a noisy quadratic (derived; a grid search finds "
        f"{constant:.2f}), but we have not read the theorem.",
    )

    corrected = exponents[_FULLY_CORRECTED, _GROWING_BATCH]
    small_batch = exponents[_FULLY_CORRECTED, _ONE_SAMPLE]
    yield calculated(
        Statement(
            "The rate ε⁻³ appears if the second momentum is corrected too, and the first batch is "
            "large",
            criterion="an exponent of −3.1 or better, but not with one sample",
        ),
        holds=corrected >= -3.1 > small_batch,
        evidence=f"The exponent is then {_signed(corrected)} with a first batch of T^(1/3) "
        f"samples, and {_signed(small_batch)} with one sample.",
    )


def _exponent(errors: Mapping[int, float]) -> float:
    """The exponent p of T ∝ ε^p, fitted to the largest values of T."""
    rounds = list(errors)[-_FITTED_COUNT:]
    epsilons = [errors[count] for count in rounds]
    slope, _ = np.polyfit(np.log(epsilons), np.log(rounds), deg=1)
    return float(slope)


def _constant(errors: Mapping[int, float]) -> float:
    """T ε⁴ at the largest T."""
    rounds = max(errors)
    return rounds * errors[rounds] ** 4


def _exponent_table(best: Mapping[tuple[str, str], Mapping[int, float]]) -> Table:
    rows = [
        [method, *(_signed(_exponent(best[method, start])) for start in _STARTS)]
        for method in RECURSIONS
    ]
    return Table(["method", *_STARTS], rows)


def _draw(best: Mapping[tuple[str, str], Mapping[int, float]]) -> StyledFigure:
    with drawing(7.2, 3.8) as plot:
        axes = plot.add_subplot(
            title=f"first batch of {_GROWING_BATCH}; a flat line is the rate ε⁻⁴",
            xlabel="rounds T",
            ylabel="T ε⁴ with the best γ and η",
            xscale="log",
            yscale="log",
        )
        for method, color in zip(RECURSIONS, COLORS, strict=False):
            errors = best[method, _GROWING_BATCH]
            constants = [rounds * epsilon**4 for rounds, epsilon in errors.items()]
            axes.plot(list(errors), constants, color=color, label=method)
        label = f"derived bound for {_VR}, {VR_CONSTANT:.2f}"
        axes.axhline(VR_CONSTANT, color="black", linestyle=":", linewidth=1, label=label)
        axes.legend(loc="lower left")
        # The default labels of a logarithmic axis need mathtext, which the shared style turns off.
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.yaxis.set_major_formatter("{x:g}")
    return plot


def _outer(vectors: Floats) -> Floats:
    """The outer product of each row with itself."""
    return vectors[:, :, np.newaxis] * vectors[:, np.newaxis, :]


def _signed(value: float) -> str:
    return f"{value:.2f}".replace("-", "−")
