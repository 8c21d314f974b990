"""The claims of the stragglers*.toml studies."""

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from comlad_lab.study import Claim, Comparison, RunResult, StudyResults

_WAIT = "wait for all"
_CACHE = "cached updates"
_NEVER = "At least one seed never reaches the target."


def _final(run: RunResult) -> float:
    return 100 * float(run.values("accuracy", 0.8).mean())


def claims(results: StudyResults) -> Iterator[Claim]:
    attacks = [x for x in results.study.axes.get("attack", ()) if x != "no attack"]
    plain = results.where(attack="no attack") if attacks else results
    final = plain.each(_final)
    speedup = 2 if attacks else 7

    def seconds(method: str) -> NDArray[np.float64]:
        pairs = zip(plain.runs[method,], final[_WAIT] / 100 - 0.02, strict=True)
        return np.array([run.reached("accuracy", target, "seconds", True) for run, target in pairs])

    def worst(method: str) -> NDArray[np.float64]:
        return min((results.each(_final)[method, attack] for attack in attacks), key=np.mean)

    for method in (x for x in results.study.axes["method"] if x.startswith(_CACHE)):
        name = method.capitalize()
        ratio = seconds(method) / seconds(_WAIT).clip(1e-9)
        lost = Comparison("accuracy lost, in points", final[_WAIT] - final[method], 1.0)
        yield Claim(f"{name}: accuracy is within 1 point of waiting for all", lost)
        reason = _NEVER if np.isnan(ratio).any() else ""
        sooner = Comparison("time relative to waiting", ratio, round(1 / speedup, 4), reason)
        yield Claim(f"{name}: reaches the target at least {speedup} times sooner", sooner)
        if attacks:
            lost = Comparison("accuracy lost, in points", worst(_WAIT) - worst(method), 2.0)
            yield Claim(f"{name}: worst-case accuracy is within 2 points of waiting for all", lost)


def rate_claims(results: StudyResults) -> Iterator[Claim]:
    final = results.each(_final)
    gain = Comparison("accuracy of caching − waiting", final[_CACHE, "16"] - final[_WAIT, "16"], 0)
    yield Claim("At a high learning rate, caching is worse than waiting", gain)


def sampling_claims(results: StudyResults) -> Iterator[Claim]:
    final = results.each(_final)
    gain = final[_CACHE, "IPM"] - final["synchronous", "IPM"]
    yield Claim("Caching lowers accuracy under IPM", Comparison("change, in points", gain, 0))
