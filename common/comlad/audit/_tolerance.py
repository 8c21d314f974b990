"""Decide which devices may round differently from the server.

Any tolerance is an attack surface, and any attacker can claim different hardware. A device must
therefore send the server's exact bytes, with two exceptions, both of which need a method without an
`arithmetic_risk`: the operator lists the device in [audit] heterogeneous, or that key is unset
and the problem is in float64, where the tolerance is about 1e-12 of a gradient.
"""

import re

import numpy as np

from comlad.aggregation import AGGREGATORS
from comlad.audit._comparison import is_built_in
from comlad.compression import ChunkQuantization, ScaledSign, chain_stages
from comlad.engine import Arithmetic
from comlad.estimators import ESTIMATORS
from comlad.method import Method
from comlad.steps import Sgd


def arithmetic_risk(method: Method) -> str | None:
    """The reason why no tolerance can both pass honest hosts and stop attackers, if any."""
    objective, stages = method.local.objective, chain_stages(method.compressor)
    risks = {
        "a local optimizer amplifies rounding errors": method.state.has_optimizer,
        "the network draws random numbers, which may differ between builds": getattr(
            objective, "draws_randomly", False
        ),
        "the network computes with fewer than 32 bits, and rounds too coarsely": getattr(
            objective, "has_half_precision", False
        ),
        "the effect of rounding on a custom estimator, compressor or aggregator is unknown": (
            type(method.estimator) not in ESTIMATORS.builtin.values()
            or not is_built_in(method.compressor)
            or type(method.aggregator.aggregation.rule) not in AGGREGATORS.builtin.values()
        ),
        "a server optimizer other than SGD can turn a rounding error into a full step": (
            type(method.optimizer.step) is not Sgd
        ),
        "the compressor can turn a rounding error into a full-size value": any(
            isinstance(stage, ScaledSign | ChunkQuantization) for stage in stages
        ),
    }
    return next((reason for reason, applies in risks.items() if applies), None)


def rounds_alike(method: Method, claimed: Arithmetic, build: str, *, is_match: bool) -> bool:
    """Return True if a host computes the same bytes as the host with the given `build`.

    Args:
        claimed: The arithmetic of the host. Without a fingerprint, only its build is compared.
        is_match: True if the fingerprints of the two hosts are equal.
    """
    if method.local.objective.dtype != np.float64:
        return is_match if claimed.fingerprint else claimed.build == build
    # Different builds can agree by chance on the short gradient of a linear model. PyTorch is
    # irrelevant here, but a process may have imported it.
    one, other = (re.sub(r", PyTorch \S+ \([^)]*\)", "", each) for each in (claimed.build, build))
    return one == other and (is_match or not claimed.fingerprint)


def has_negligible_tolerance(method: Method) -> bool:
    """Return True if every device that claims to round differently can have the tolerance."""
    return method.local.objective.dtype == np.float64 and arithmetic_risk(method) is None
