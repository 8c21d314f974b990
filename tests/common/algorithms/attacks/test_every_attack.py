"""The contract that every attack fulfils."""

import math
from dataclasses import replace
from functools import partial
from inspect import cleandoc
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from numpy.typing import NDArray
from support.attack_samples import (
    ATTACKS_TO_TRY,
    BACKDOORS,
    attack_of,
    regression_view,
    view_after,
    view_of,
)
from support.expected_errors import raises
from support.samples import dense, fresh_rng, name_of
from support.systems import needs_posix

from comlad.algorithms.attacks import (
    ATTACKS,
    Attack,
    AttackCapabilities,
    HonestVectors,
    PoisonsData,
    StatefulAttack,
    View,
)

SENDS_NOTHING = [{"kind": "crash"}, {"kind": "selective-omission", "classes": [*range(7)]}]
MAY_SEND_NAN = ["non-finite", "bit-flip"]
HONEST_AT_FIRST = [{"kind": "crash", "since": 10**6}]
# All Byzantine devices send the same vector.
COORDINATED = [
    *("zero", "constant", "non-finite", "alie", "ipm", "foe", "mimic", "min-max", "min-sum"),
    *("opt-alie", "opt-ipm", "crash", "norm-hiding", "model-negation", "class-swap"),
    *("oppose", "whitened-oppose", "disguised-dead-units", "strike", "max-loss", "planned-drift"),
]


def sent(attack: Attack, view: View) -> NDArray[np.float64] | None:
    """The vector that the server decodes."""
    if isinstance(attack, PoisonsData):
        objective = attack.poisoned(view.objective)
        view = replace(view, honest=replace(view, objective=objective).coded_gradient(view.task))
    message = attack(view)
    return message if message is None or isinstance(message, np.ndarray) else dense(message)


def bytes_of(message: NDArray[np.float64] | None) -> bytes | None:
    return None if message is None else message.tobytes()


@needs_posix("filter programs")
def test_there_is_a_sample_of_every_kind() -> None:
    assert {table["kind"] for table in ATTACKS_TO_TRY} == ATTACKS.builtin.keys() - BACKDOORS


def test_every_attack_can_be_written_and_read() -> None:
    for attack in map(attack_of, ATTACKS_TO_TRY):
        assert ATTACKS.read(ATTACKS.write(attack)) == attack


def test_every_attack_documents_what_the_attacker_must_know() -> None:
    for table in ATTACKS_TO_TRY:
        assert "\nAttacker knowledge: " in cleandoc(ATTACKS.lookup(table["kind"]).__doc__ or "")


def test_an_attack_with_a_factor_multiplies_the_own_vector() -> None:
    view = regression_view()

    for attack in map(attack_of, ATTACKS_TO_TRY):
        if (factor := getattr(attack, "own_factor", None)) is not None:
            assert bytes_of(attack(view)) == bytes_of(factor * view.honest), attack  # type: ignore[arg-type]


def assert_is_a_vector_or_nothing(message: object, table: dict[str, Any]) -> None:
    if table in SENDS_NOTHING:
        assert message is None
        return
    assert isinstance(message, np.ndarray)
    assert message.shape == (5,)
    assert message.dtype == np.float64
    assert np.isfinite(message).all() or table["kind"] in MAY_SEND_NAN


@pytest.mark.parametrize("table", ATTACKS_TO_TRY, ids=name_of)
class TestEveryAttack:
    def test_works_in_the_first_round_if_all_honest_vectors_are_equal(
        self, table: dict[str, Any]
    ) -> None:
        attack = attack_of(table)

        for row in (np.zeros(5), fresh_rng().normal(0, 1, 5)):
            message = attack(view_of(np.tile(row, (7, 1)), round=0))

            assert_is_a_vector_or_nothing(message, table)

    def test_deviates_repeatably_and_uses_honest_vectors_only_if_it_says_so(
        self, table: dict[str, Any]
    ) -> None:
        attack = attack_of(table)
        view = view_after(attack)
        vectors = Mock(return_value=view.honest_vectors.vectors)
        counted = replace(view, honest_vectors=HonestVectors(vectors))
        np.random.seed(0)  # noqa: NPY002  # no attack may draw from the global generator

        message = sent(attack, counted)
        if isinstance(attack, StatefulAttack):
            attack.next_state(counted)

        assert_is_a_vector_or_nothing(message, table)
        assert (bytes_of(message) == view.honest.tobytes()) == (table in HONEST_AT_FIRST)
        assert vectors.called == AttackCapabilities.of(attack).uses_honest_vectors
        assert np.random.random() == np.random.RandomState(0).random()  # noqa: NPY002

        # A coordinated attack repeats its vector even on a different device.
        if table["kind"] in COORDINATED and table not in HONEST_AT_FIRST:
            view = replace(view_after(attack, task=1), generator=partial(fresh_rng, 9), device=5)
        assert bytes_of(sent(attack, view)) == bytes_of(message)


STATEFUL = [table for table in ATTACKS_TO_TRY if isinstance(attack_of(table), StatefulAttack)]


@pytest.mark.parametrize("table", STATEFUL, ids=name_of)
def test_states_of_attacks_are_deterministic_and_do_not_grow(table: dict[str, Any]) -> None:
    attack = attack_of(table)
    assert isinstance(attack, StatefulAttack)
    view = view_after(attack, rounds=4)

    state = attack.next_state(view)
    again = attack.next_state(view)

    assert len(state) == len(view.state)
    assert {key: array.tobytes() for key, array in state.items()} == {
        key: array.tobytes() for key, array in again.items()
    }
    assert all(array.dtype == np.float64 for array in state.values())


@pytest.mark.parametrize(
    ("kind", "key", "values"),
    [
        ("sign-flip", "factor", (math.nan, math.inf, -math.inf)),
        ("gradient-ascent", "factor", (0.5, -1.0, math.inf)),
        ("ipm", "epsilon", (math.nan,)),
        ("foe", "tau", (math.nan,)),
        ("norm-hiding", "beta", (-0.1, 1.0)),
        ("norm-hiding", "f", (-1,)),
        ("constant", "value", (math.nan,)),
        ("gaussian", "deviation", (-1.0, math.inf)),
        ("crash", "since", (-1,)),
        ("straggler", "delay", (0,)),
        ("replay", "delay", (0,)),
        ("bit-flip", "rate", (0.0, 1.1, math.nan)),
        ("partial-corruption", "factor", (math.nan,)),
        ("quantizer-range", "factor", (0.5, -2.0, math.nan)),
        ("alie", "f", (-1,)),
        ("alie", "z", (math.nan,)),
        ("class-swap", "scale", (0.0, math.inf)),
        ("model-negation", "steps", (0,)),
        ("selective-omission", "classes", ((),)),
        ("lone", "momentum", (-0.1, 1.0)),
        ("mimic", "warmup", (0,)),
        ("min-max", "start", (0.0, math.inf, math.nan)),
        ("min-sum", "start", (-1.0,)),
    ],
)
def test_invalid_parameters_are_refused(kind: str, key: str, values: tuple[float, ...]) -> None:
    for value in values:
        with raises("invalid-value", key):
            ATTACKS.lookup(kind)(**{key: value})
