"""The claim that transfer time explains the slowdown on slow links."""

from collections.abc import Iterator

import numpy as np

from comlad_deploy.networks import bits_per_second
from comlad_lab.study import Claim, Comparison, StudyResults

_FREE = "unlimited"


def claims(results: StudyResults) -> Iterator[Claim]:
    """Compare the measured time per round with the time predicted from bytes and link rates.

    The prediction assumes that all links transfer at once, and that no device computes meanwhile.
    """
    seconds = results.each(lambda run: run.seconds[-1] / run.rounds[-1])
    comparisons = []
    for (link, method), measured in seconds.items():
        if link == _FREE:
            continue
        table = results.study.axes["link"][link]["network"]
        predicted = seconds[_FREE, method].copy()
        for way in ("up", "down"):
            if rate := bits_per_second(f"{way}link", table.get(f"{way}link")):
                runs = results.runs[link, method]
                predicted += [8 * run.per_round(run.bytes[way]["link"]) / rate for run in runs]
        difference = np.abs(measured / predicted - 1)
        what = f"difference from the prediction, {method}, {link}"
        comparisons.append(Comparison(what, difference, 0.25))
    if comparisons:
        yield Claim(
            "A round on a slow link takes as long as on an unlimited link, plus the transfer time "
            "(criterion: within 25 %)",
            *comparisons,
        )
