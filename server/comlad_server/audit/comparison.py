"""Decide which devices may round differently from the server.

Any tolerance is an attack surface, and any attacker can claim different hardware. By default, a
device must therefore send exactly the bytes that the server computes. It gets a tolerance only if
`why_tolerance_is_unsafe` finds no objection to the method, and one of these conditions holds:

- The operator lists the device in [audit] heterogeneous.
- That key is unset, and the problem is in float64. The tolerance of each coordinate is then about
  1e-12 times the largest gradient coordinate.

The tolerance defines an interval around each coordinate of the honest vector. The compressor then
checks whether it could have produced the payload from a vector within these intervals. A component
that declares nothing about rounding rules out every tolerance.
"""

import re
from typing import Any

import numpy as np

from comlad.algorithms.aggregation import AggregatorCapabilities, PreAggregatorCapabilities
from comlad.algorithms.compression import CompressorCapabilities, chain_stages
from comlad.algorithms.estimators import EstimatorCapabilities
from comlad.algorithms.optimizers import StepCapabilities
from comlad.rounds.arithmetic import Arithmetic
from comlad_server.training.stages.method import Method


def why_tolerance_is_unsafe(method: Method) -> str | None:
    """The reason why every tolerance would either accuse honest hosts or let attackers do harm.

    Returns None if a tolerance is safe for this method.
    """
    if risk := _why_honest_hosts_may_fail(method):
        return risk
    if not StepCapabilities.of(method.optimizer.step).tolerates_rounding:
        return (
            "a server optimizer other than SGD can amplify a rounding error to the size of a step"
        )
    stages = chain_stages(method.compressor)
    if not all(CompressorCapabilities.of(stage).tolerates_rounding for stage in stages):
        return "the compressor can amplify a rounding error to the size of a typical value"
    return None


def _why_honest_hosts_may_fail(method: Method) -> str | None:
    """The reason why an honest reply from different hardware may exceed the tolerance.

    Returns None if such a reply always stays within the tolerance.
    """
    objective = method.local.objective
    if method.local.settings.optimizer is not None:
        return "a local optimizer amplifies rounding errors"
    if getattr(objective, "draws_randomly", False):
        return "the network draws random numbers, which may differ between builds"
    if getattr(objective, "has_half_precision", False):
        return "the network computes with fewer than 32 bits, and rounds too coarsely"
    return _undeclared_rounding(method)


def _undeclared_rounding(method: Method) -> str | None:
    """Name a component that promises nothing about rounding, and the capability that it lacks."""
    for stage in chain_stages(method.compressor):
        if not CompressorCapabilities.of(stage).checks_intervals:
            return f"{type(stage).__name__} cannot check a tolerance (it lacks checks_intervals)"

    aggregation = method.aggregator.aggregation
    declarations: list[tuple[object, Any]] = [
        (method.estimator, EstimatorCapabilities.of(method.estimator)),
        (aggregation.rule, AggregatorCapabilities.of(aggregation.rule)),
        *((each, PreAggregatorCapabilities.of(each)) for each in aggregation.before),
    ]
    for component, capabilities in declarations:
        if not capabilities.tolerates_rounding:
            name = type(component).__name__
            return f"{name} may amplify rounding errors (it lacks tolerates_rounding)"
    return None


def has_same_arithmetic(
    method: Method, claimed: Arithmetic, build: str, *, fingerprint_matches: bool
) -> bool:
    """Return True if a host with the `claimed` arithmetic computes the same bytes as `build`.

    Args:
        method: The method of the run.
        claimed: The host's build, and its fingerprint, which is the digest of a reference gradient.
            Without a fingerprint, only the builds are compared.
        build: The server's own build, from `describe_build`.
        fingerprint_matches: Whether the host's fingerprint equals the server's.
    """
    if method.local.objective.dtype != np.float64:
        if claimed.fingerprint:
            return fingerprint_matches
        return claimed.build == build

    # The float64 problems are linear models. Their gradients have few coordinates, so different
    # builds can give the same fingerprint by chance. They do not use PyTorch, but a process may
    # have imported it.
    if _without_pytorch(claimed.build) != _without_pytorch(build):
        return False
    return fingerprint_matches or not claimed.fingerprint


def _without_pytorch(build: str) -> str:
    return re.sub(r", PyTorch \S+ \([^)]*\)", "", build)


def has_negligible_tolerance(method: Method) -> bool:
    """Return True if the tolerance is so small that any device may be granted it on request."""
    return method.local.objective.dtype == np.float64 and why_tolerance_is_unsafe(method) is None
