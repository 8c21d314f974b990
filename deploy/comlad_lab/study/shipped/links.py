"""Whether the time on slow links is that of the bytes."""

from collections.abc import Iterator

import numpy as np

from comlad_deploy.networks import bits_per_second
from comlad_lab.study import Claim, Comparison, Results, RunResult

__all__ = ["claims"]

_FREE = "unlimited"


def claims(results: Results) -> Iterator[Claim]:
    """Compare the seconds of a round with those that the bytes take at the link's rate.

    Assumes that no device computes while links are busy, and that all links are busy at a time.
    """
    seconds = results.each(lambda run: run.seconds[-1] / run.rounds[-1])
    up, down = results.each(_sent), results.each(_received)
    comparisons = []
    for (link, method), measured in seconds.items():
        if link == _FREE:
            continue
        table = results.study.axes["link"][link]["network"]
        predicted = seconds[_FREE, method].copy()
        for way, sent in (("uplink", up), ("downlink", down)):
            if rate := bits_per_second(way, table.get(way)):
                predicted += 8 * sent[link, method] / rate
        difference = np.abs(measured / predicted - 1)
        what = f"difference from the prediction, {method}, {link}"
        comparisons.append(Comparison(what, difference, 0.25))
    if comparisons:
        yield Claim(
            "A round on a slow link takes as long as without a limit, plus the time of its bytes "
            "(criterion: within 25 %)",
            *comparisons,
        )


def _sent(run: RunResult) -> float:
    """Bytes that a device sends per round."""
    return run.bytes["up"]["link"] / (run.rounds[-1] * run.devices)


def _received(run: RunResult) -> float:
    """Bytes that a device receives per round."""
    return run.bytes["down"]["link"] / (run.rounds[-1] * run.devices)
