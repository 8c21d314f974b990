"""The Byz-DM21 paper's claims about attacks, minibatches and changing Byzantine devices."""

import math
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from comlad_lab.study import Claim, Comparison, RunResult, StudyResults

_DM21, _VR, _SGDM, _NAIVE = "Byz-DM21", "Byz-VR-DM21", "Byz-EF21-SGDM", "naive SGD"
_ATTACKS = ("SF", "LF", "IPM", "ALIE")
_WITHIN = 0.1


def final_gradient(run: RunResult) -> float:
    """Mean ‖∇F‖² over the last fifth of the rounds."""
    return float((run.values("gradient_norm", 0.8) ** 2).mean())


def log_final_gradient(run: RunResult) -> float:
    """Logarithm of the mean ‖∇F‖² over the last fifth of the rounds."""
    return math.log(final_gradient(run))


def _relative_gradient(run: RunResult) -> float:
    """The final ‖∇F‖² divided by the initial one."""
    return final_gradient(run) / run.metrics["gradient_norm"][0] ** 2


def _growth(run: RunResult) -> float:
    """The mean loss over the last fifth of the rounds, divided by the mean from T/10 to 3T/10."""
    return float(run.values("loss", 0.8).mean() / run.values("loss", 0.1, 0.3).mean())


def claims(results: StudyResults) -> Iterator[Claim]:
    """The paper's claims about attacks. Where it gives no criterion, we state our own."""
    if "rule" in results.study.axes:  # only in the extended study
        results = results.where(rule="CWTM")
    # Measured per run, so that the values are infinite for a run that diverged.
    relative, growth = results.each(_relative_gradient), results.each(_growth)
    for name in (_DM21, _VR):
        yield Claim(
            f"{name} converges to a neighborhood under every attack (criterion: the final ‖∇F‖² "
            f"is less than {_WITHIN:g} times the initial one)",
            *(
                Comparison(f"final / initial ‖∇F‖² under {attack}", relative[attack, name], _WITHIN)
                for attack in _ATTACKS
            ),
        )
    worst = np.min([1 / relative[attack, _NAIVE] for attack in _ATTACKS], axis=0)
    yield Claim(
        f"{_NAIVE} does not converge under every attack (criterion: under the worst one the final "
        f"‖∇F‖² is more than {_WITHIN:g} times the initial one)",
        Comparison("initial / final ‖∇F‖² under the worst attack", worst, 1 / _WITHIN),
    )
    for attack in ("SF", "ALIE"):
        yield Claim(
            f"The loss of {_NAIVE} grows over time under {attack} on heterogeneous data, even with "
            "its best step size (criterion: it is higher in the last fifth of the rounds than "
            "between T/10 and 3T/10)",
            Comparison("loss between T/10 and 3T/10 / final loss", 1 / growth[attack, _NAIVE]),
        )
    yield Claim(
        "The loss of the methods with error feedback and momentum does not grow (criterion: at "
        "most 10 % higher, under SF and ALIE)",
        *(
            Comparison(
                f"final loss of {name} / loss between T/10 and 3T/10, {attack}",
                growth[attack, name],
                1.1,
            )
            for name in (_DM21, _VR, _SGDM)
            for attack in ("SF", "ALIE")
        ),
    )
    yield Claim(
        f"{_DM21} converges to a smaller neighborhood than {_SGDM} (criterion: smaller final "
        "‖∇F‖², geometric mean over the attacks)",
        _compared(results, _DM21, _SGDM),
    )
    yield Claim(
        f"Ours: {_DM21} converges to a smaller neighborhood with top-k than with Rand-k "
        "(criterion: smaller final ‖∇F‖², geometric mean over the attacks)",
        _compared(results, _DM21, f"{_DM21}, Rand-k"),
    )


def _compared(results: StudyResults, one: str, other: str) -> Comparison:
    """Compare the final ‖∇F‖² of two methods by the geometric mean over the attacks."""
    logarithm = results.each(log_final_gradient)
    differences = {name: logarithm[name, one] - logarithm[name, other] for name in _ATTACKS}
    parts = ", ".join(f"{name} {math.exp(of.mean()):.2f}" for name, of in differences.items())
    values = np.exp(np.mean(list(differences.values()), axis=0))
    return Comparison(f"‖∇F‖² of {one} / {other} ({parts})", values)


def batch_claims(results: StudyResults) -> Iterator[Claim]:
    """The paper's claim that small batches suffice, and our claim about why."""
    final = results.each(final_gradient)

    def ratio(name: str) -> NDArray[np.float64]:
        return final[name, "b = 1"] / final[name, "all samples"]

    yield Claim(
        "No large batch is needed (criterion: with one sample per round the final ‖∇F‖² is at most "
        "twice that with all samples)",
        *(
            Comparison(f"‖∇F‖² of {name}, b = 1 / all samples", ratio(name), 2.0)
            for name in (_DM21, _VR)
        ),
    )
    yield Claim(
        "Ours: momentum is the reason (criterion: for Byz-EF21-SGD, which has none, the final "
        "‖∇F‖² with one sample is more than 10 times that with all)",
        Comparison("‖∇F‖² of Byz-EF21-SGD, all samples / b = 1", 1 / ratio("Byz-EF21-SGD"), 0.1),
    )


def redrawn_claims(results: StudyResults) -> Iterator[Claim]:
    """The LAD paper's claims about stateful methods, and our claim about combining both."""
    final = results.each(final_gradient)
    lad, over_lad = "Com-LAD, d = 3", ("Byz-DM21 over LAD, d = 1", "Byz-DM21 over LAD, d = 3")

    def larger(name: str, attack: str) -> NDArray[np.float64]:
        """The factor by which redrawing the Byzantine devices increases ‖∇F‖²."""
        return final[name, attack, "redrawn"] / final[name, attack, "fixed"]

    for attack in ("SF", "ALIE"):
        yield Claim(
            "LAD paper: methods that use history suffer if the Byzantine devices are redrawn every "
            f"round, {attack} (criterion: the final ‖∇F‖² of Byz-DM21 over LAD is larger than with "
            "fixed Byzantine devices)",
            *(
                Comparison(f"‖∇F‖² of {name}, fixed / redrawn", 1 / larger(name, attack))
                for name in over_lad
            ),
        )
    yield Claim(
        "LAD paper: LAD, which has no state, is not affected (criterion: the final ‖∇F‖² is at "
        "most 25 % larger under either attack)",
        *(
            Comparison(f"‖∇F‖² of {lad}, redrawn / fixed, {attack}", larger(lad, attack), 1.25)
            for attack in ("SF", "ALIE")
        ),
    )
    yield Claim(
        "Ours: a stateful estimator over LAD is better than LAD alone, with fixed and with "
        f"redrawn Byzantine devices (criterion: smaller final ‖∇F‖² of {over_lad[1]} than of "
        f"{lad})",
        *(
            Comparison(
                f"‖∇F‖² of {over_lad[1]} / {lad}, {attack}, {devices}",
                final[over_lad[1], attack, devices] / final[lad, attack, devices],
            )
            for attack in ("SF", "ALIE")
            for devices in ("fixed", "redrawn")
        ),
    )
