"""The claims of the stragglers*.toml studies."""

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from comlad_lab.study import Claim, Comparison, RunResult, StudyResults

_WAIT = "wait for all"
_CACHE = "cached updates"
_NEVER = "At least one seed never reaches the target."


def _final(run: RunResult) -> float:
    """The accuracy in percent, averaged over the last fifth of the rounds."""
    return 100 * float(run.values("accuracy", start=0.8).mean())


def claims(results: StudyResults) -> Iterator[Claim]:
    """Compare each variant of caching with waiting for all devices."""
    attacks = [label for label in results.study.axes.get("attack", ()) if label != "no attack"]
    unattacked = results.where(attack="no attack") if attacks else results
    final = unattacked.each(_final)
    targets = final[_WAIT] / 100 - 0.02  # one per seed
    speedup = 2 if attacks else 7

    def seconds_to_target(method: str) -> NDArray[np.float64]:
        seconds = [
            run.reached("accuracy", target, axis="seconds", largest=True)
            for run, target in zip(unattacked.runs[(method,)], targets, strict=True)
        ]
        return np.array(seconds)

    def worst(method: str) -> NDArray[np.float64]:
        attacked = results.each(_final)
        return min((attacked[method, attack] for attack in attacks), key=np.mean)

    caching = [method for method in results.study.axes["method"] if method.startswith(_CACHE)]
    for method in caching:
        name = method.capitalize()
        yield Claim(
            f"{name}: accuracy is within 1 point of waiting for all",
            Comparison("accuracy lost, in points", final[_WAIT] - final[method], limit=1.0),
        )

        ratio = seconds_to_target(method) / seconds_to_target(_WAIT).clip(min=1e-9)
        reason = _NEVER if np.isnan(ratio).any() else ""
        yield Claim(
            f"{name}: reaches the target at least {speedup} times sooner",
            Comparison(
                "time relative to waiting", ratio, limit=round(1 / speedup, 4), reason=reason
            ),
        )

        if attacks:
            yield Claim(
                f"{name}: worst-case accuracy is within 2 points of waiting for all",
                Comparison("accuracy lost, in points", worst(_WAIT) - worst(method), limit=2.0),
            )


def rate_claims(results: StudyResults) -> Iterator[Claim]:
    """The claim of stragglers-rates.toml, about the learning rate 16."""
    final = results.each(_final)
    gain = final[_CACHE, "16"] - final[_WAIT, "16"]
    yield Claim(
        "At a high learning rate, caching is worse than waiting",
        Comparison("accuracy of caching − waiting", gain, limit=0),
    )


def sampling_claims(results: StudyResults) -> Iterator[Claim]:
    """The claim of stragglers-sampling.toml."""
    final = results.each(_final)
    gain = final[_CACHE, "IPM"] - final["synchronous", "IPM"]
    yield Claim("Caching lowers accuracy under IPM", Comparison("change, in points", gain, limit=0))
