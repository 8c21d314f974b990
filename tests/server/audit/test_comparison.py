"""The methods and the hosts that may get a tolerance for rounding errors."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
from support.samples import small

from comlad.rounds.arithmetic import Arithmetic
from comlad_server.audit.comparison import (
    has_negligible_tolerance,
    has_same_arithmetic,
    why_tolerance_is_unsafe,
)


def with_objective(**attributes: Any) -> Any:
    """The method of a small run, whose objective has only these attributes."""
    method = small().method
    local = SimpleNamespace(settings=method.local.settings, objective=SimpleNamespace(**attributes))
    return replace(method, local=cast("Any", local))


@pytest.mark.parametrize(
    ("assignment", "risk"),
    [
        ("step.kind=adam", "server optimizer"),
        ('compressor={kind="scaled-sign"}', "the compressor can amplify"),
        ('local.optimizer={kind="sgd", learning_rate=1e-5}', "a local optimizer"),
        ('aggregator={kind="majority-vote"}', "MajorityVote may amplify"),
    ],
)
def test_names_the_component_that_amplifies_rounding(assignment: str, risk: str) -> None:
    method = small(assignment).method

    assert risk in (why_tolerance_is_unsafe(method) or "")
    assert not has_negligible_tolerance(method)


@pytest.mark.parametrize(
    ("attributes", "is_safe", "is_negligible"),
    [
        ({"dtype": np.float64}, True, True),
        ({"dtype": np.float32}, True, False),
        ({"dtype": np.float64, "draws_randomly": True}, False, False),
        ({"dtype": np.float32, "has_half_precision": True}, False, False),
    ],
)
def test_only_a_deterministic_float64_problem_has_a_negligible_tolerance(
    attributes: dict[str, Any], is_safe: bool, is_negligible: bool
) -> None:
    method = with_objective(**attributes)

    assert (why_tolerance_is_unsafe(method) is None) == is_safe
    assert has_negligible_tolerance(method) == is_negligible


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_compares_fingerprints_and_in_float64_the_builds_too(dtype: Any) -> None:
    method = with_objective(dtype=dtype)
    own = "numpy 2.1, PyTorch 2.5 (AVX2), x86_64"

    def is_same(build: str, matches: bool | None) -> bool:
        claimed = Arithmetic(b"" if matches is None else b"digest", build)
        return has_same_arithmetic(method, claimed, own, fingerprint_matches=bool(matches))

    assert [is_same(own, matches) for matches in (True, None, False)] == [True, True, False]
    assert not is_same("numpy 1.26, x86_64", matches=None)
    assert is_same("numpy 1.26, x86_64", matches=True) == (dtype is np.float32)
    # A float64 problem does not use PyTorch.
    assert is_same("numpy 2.1, x86_64", matches=None) == (dtype is np.float64)


def test_every_stage_of_a_chain_must_tolerate_rounding() -> None:
    method = small(compressor=[{"kind": "top-k", "keep": 4}, {"kind": "scaled-sign"}]).method
    undeclared = replace(method, compressor=cast("Any", object()))

    assert "the compressor can amplify" in (why_tolerance_is_unsafe(method) or "")
    assert "lacks checks_intervals" in (why_tolerance_is_unsafe(undeclared) or "")
