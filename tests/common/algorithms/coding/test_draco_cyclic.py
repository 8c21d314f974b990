from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from numpy.random import Generator
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import fresh_rng
from support.tools.draco_trials import ALL, ATTACKS, CODES, N, Trial, framing, relative_error

from comlad.algorithms.coding import DecodingResult, ReceivedVectors
from comlad.algorithms.coding._draco import DracoCyclic
from comlad.algorithms.coding._reed_solomon import reed_solomon_code

pytestmark = pytest.mark.central

FLIP = ATTACKS["sign-flip"]
CODE = CODES[0]
# Attacks that the decoder cannot always tell from rounding errors.
NEAR_ROUNDING = {"near the tolerance"}


def small_round(
    code: DracoCyclic, n: int, rng: Generator
) -> tuple[NDArray[np.float64], NDArray[np.intp], NDArray[np.float64]]:
    """The honest vectors of n devices, their tasks, and the mean of all gradients."""
    gradients = rng.normal(1, 1, (n, 6))
    tasks, permutation = code.draw(n, rng)
    vectors = code.encode(gradients, code.subsets(tasks, permutation), tasks, n)
    return vectors, tasks, gradients.mean(axis=0)


def decode_small(
    code: DracoCyclic, n: int, byzantine: int, seed: int, missing: int = 0
) -> tuple[DecodingResult, list[int], NDArray[np.float64]]:
    """Decode a round in which some devices flip signs and others are missing."""
    rng = fresh_rng(seed)
    vectors, tasks, mean = small_round(code, n, rng)
    order = rng.permutation(n)
    vectors[order[:byzantine]] *= -2
    present = np.sort(order[[*range(byzantine), *range(byzantine + missing, n)]])
    received = ReceivedVectors(vectors[present], tuple(present.tolist()), tasks[present], n, rng)
    return code.decode(received), sorted(order[:byzantine].tolist()), mean


class TestSmallCodes:
    @pytest.mark.parametrize(
        ("n", "code"),
        [
            (15, DracoCyclic(7)),
            (20, DracoCyclic(9)),
            (20, DracoCyclic(10, values="real")),
            (5, DracoCyclic(5)),
            (3, DracoCyclic(3)),
        ],
    )
    @pytest.mark.parametrize("seed", range(3))
    def test_decode_exactly_with_the_largest_number_of_byzantine_devices(
        self, n: int, code: DracoCyclic, seed: int
    ) -> None:
        decoded, byzantine, mean = decode_small(code, n, code.max_byzantine(n), seed)

        assert decoded.mean == pytest.approx(mean, rel=1e-14, abs=1e-14)
        assert decoded.suspects == tuple(byzantine)

    @pytest.mark.parametrize("seed", range(3))
    @pytest.mark.parametrize(
        ("byzantine", "missing"), [(0, 0), (1, 0), (3, 0), (2, 2), (2, 1), (1, 4), (0, 5)]
    )
    def test_two_missing_devices_count_as_one_byzantine(
        self, byzantine: int, missing: int, seed: int
    ) -> None:
        decoded, ids, mean = decode_small(DracoCyclic(7), 15, byzantine, seed, missing)

        assert decoded.mean == pytest.approx(mean, rel=1e-13, abs=1e-13)
        assert decoded.suspects == tuple(ids)

    @pytest.mark.parametrize("seed", range(3))
    @pytest.mark.parametrize(
        ("byzantine", "missing"), [(4, 0), (7, 0), (3, 1), (2, 3), (1, 5), (0, 6)]
    )
    def test_fail_beyond_that(self, byzantine: int, missing: int, seed: int) -> None:
        decoded, _, _ = decode_small(DracoCyclic(7), 15, byzantine, seed, missing)

        assert decoded.mean is None
        assert decoded.suspects == ()

    def test_decode_zeros(self) -> None:
        vectors = np.zeros((15, 4))
        vectors[3] = 1

        decoded = DracoCyclic(7).decode(
            ReceivedVectors(vectors, ALL[:15], np.arange(15), 15, fresh_rng())
        )

        assert decoded.mean is not None
        assert decoded.mean.tolist() == [0, 0]
        assert decoded.suspects == (3,)

    @pytest.mark.parametrize("size", [1e-300, 1e-30, 1e30, 1e300])
    def test_decode_numbers_of_any_size(self, size: float) -> None:
        rng = fresh_rng()
        code = DracoCyclic(7)
        vectors, tasks, mean = small_round(code, 15, rng)
        vectors[4] *= -2

        decoded = code.decode(ReceivedVectors(vectors * size, ALL[:15], tasks, 15, rng))

        assert decoded.mean == pytest.approx(mean * size, rel=1e-13)
        assert decoded.suspects == (4,)


@pytest.mark.parametrize("code", CODES, ids=lambda code: code.values)
class TestTwentyByzantineDevicesOfAHundred:
    @pytest.mark.parametrize(
        "adjacent", [False, pytest.param(True, marks=pytest.mark.long)], ids=["random", "adjacent"]
    )
    @pytest.mark.parametrize("attack", sorted({*ATTACKS} - NEAR_ROUNDING))
    def test_do_not_change_the_mean(self, code: DracoCyclic, attack: str, adjacent: bool) -> None:
        rng = fresh_rng(1)
        trial = Trial.draw(code, rng)
        byzantine = np.arange(40, 60) if adjacent else rng.permutation(N)[:20]

        decoded = code.decode(trial.received(ATTACKS[attack], byzantine, rng))

        assert decoded.mean is not None
        assert relative_error(decoded.mean, trial.mean) < 1e-13
        deviating = byzantine if attack != "every third" else byzantine[::3]
        assert decoded.suspects == tuple(sorted(deviating.tolist()))

    @pytest.mark.parametrize("power", range(-16, -8))
    def test_do_not_change_the_mean_with_errors_near_rounding(
        self, code: DracoCyclic, power: int
    ) -> None:
        rng = fresh_rng(power + 20)
        trial = Trial.draw(code, rng)
        byzantine = rng.permutation(N)[:20]
        received = trial.received(lambda honest, _: honest, byzantine, rng)
        received.vectors[byzantine] += 10.0**power * rng.normal(
            size=received.vectors[byzantine].shape
        )

        decoded = code.decode(received)

        if decoded.mean is not None:
            assert relative_error(decoded.mean, trial.mean) < 1e-11

    def test_never_cause_a_wrong_mean(self, code: DracoCyclic) -> None:
        # draco_trials.py runs more trials, with the framing attack too.
        rng = fresh_rng(0)
        for number, name in enumerate(sorted(ATTACKS)):
            trial = Trial.draw(code, rng, dimension=30)
            count = int(rng.integers(1, 20 if number % 3 else 40))
            attack = ATTACKS[name]

            decoded = code.decode(trial.received(attack, rng.permutation(N)[:count], rng))

            if decoded.mean is not None:
                assert relative_error(decoded.mean, trial.mean) < 1e-10

    @pytest.mark.parametrize("attack", ["sign-flip", "identical", "rank-1", "NaN"])
    def test_in_adjacent_rows_make_decoding_fail(self, code: DracoCyclic, attack: str) -> None:
        # Decoding amplifies rounding errors 5·10^7-fold then, to 10^-8. Rows are drawn at random,
        # so that this happens once in 10^18 rounds.
        rng = fresh_rng(2)
        trial = Trial.draw(code, rng)
        byzantine = np.flatnonzero(trial.tasks < 20)

        decoded = code.decode(trial.received(ATTACKS[attack], byzantine, rng))

        gain = reed_solomon_code(N, code.load).mean_noise_gain(np.arange(20))
        assert 1e7 < gain < 1e9
        assert decoded.mean is None


class TestFramingAttack:
    @pytest.mark.parametrize(
        "seed",
        [0, pytest.param(1, marks=pytest.mark.long), pytest.param(2, marks=pytest.mark.long)],
    )
    def test_hardly_changes_the_mean(self, seed: int) -> None:
        rng = fresh_rng(seed)
        trial = Trial.draw(CODE, rng, dimension=20)
        byzantine = rng.permutation(N)[:20]

        decoded = CODE.decode(trial.received(framing(trial, byzantine, rng), byzantine, rng))

        if decoded.mean is not None:
            assert relative_error(decoded.mean, trial.mean) < 1e-5

    @pytest.mark.long
    def test_is_detected(self, monkeypatch: pytest.MonkeyPatch) -> None:
        rng = fresh_rng(20)
        trial = Trial.draw(CODE, rng, dimension=20)
        byzantine = rng.permutation(N)[:20]
        attack = framing(trial, byzantine, rng)

        def amplified(honest: Any, rng: Any) -> Any:
            return honest + 10 * (attack(honest, rng) - honest)

        # Rounding can decide whether one attack succeeds, so the test tries several.
        rounds = [trial.received(amplified, byzantine, fresh_rng(seed)) for seed in range(4)]
        checked = [CODE.decode(replace(received, rng=fresh_rng())) for received in rounds]
        monkeypatch.setattr(
            "comlad.algorithms.coding._draco_decoder.is_nearly_codeword", lambda *arguments: False
        )
        unchecked = [CODE.decode(replace(received, rng=fresh_rng())) for received in rounds]

        def is_wrong(decoded: DecodingResult) -> bool:
            return decoded.mean is not None and relative_error(decoded.mean, trial.mean) > 1e-6

        fooled = [decoded for decoded in unchecked if is_wrong(decoded)]
        assert not any(map(is_wrong, checked))
        assert fooled
        assert all(set(decoded.suspects).isdisjoint(byzantine.tolist()) for decoded in fooled)


class TestState:
    def decode_twice(self, trial: Trial, first: int, second: int) -> DecodingResult:
        rng = fresh_rng(3)
        before = CODE.decode(trial.received(FLIP, np.arange(first), rng))
        received = trial.received(FLIP, np.arange(second), rng)
        return CODE.decode(replace(received, state=before.state))

    @pytest.mark.parametrize(("first", "second"), [(20, 20), (20, 3), (5, 18), (4, 0)])
    def test_does_not_bias_the_next_round(self, first: int, second: int) -> None:
        trial = Trial.draw(CODE, fresh_rng())

        decoded = self.decode_twice(trial, first, second)

        assert decoded.mean is not None
        assert relative_error(decoded.mean, trial.mean) < 1e-13
        assert decoded.suspects == ALL[:second]

    def test_avoids_the_search_if_the_same_devices_attack(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        trial = Trial.draw(CODE, fresh_rng())
        before = CODE.decode(trial.received(FLIP, np.arange(20), fresh_rng()))
        monkeypatch.setattr("comlad.algorithms.coding._draco_decoder.ErrorLocator", None)
        received = trial.received(FLIP, np.arange(20), fresh_rng())

        decoded = CODE.decode(replace(received, state=before.state))

        assert decoded.suspects == ALL[:20]
        with pytest.raises(TypeError):
            CODE.decode(received)

    def test_is_kept_if_a_round_fails(self) -> None:
        trial = Trial.draw(CODE, fresh_rng())
        before = CODE.decode(trial.received(FLIP, np.arange(20), fresh_rng()))
        received = trial.received(FLIP, np.arange(30), fresh_rng())

        decoded = CODE.decode(replace(received, state=before.state))

        assert decoded.mean is None
        assert decoded.state is before.state

    def test_may_name_missing_devices(self) -> None:
        trial = Trial.draw(CODE, fresh_rng())
        before = CODE.decode(trial.received(FLIP, np.arange(10), fresh_rng()))
        received = trial.received(FLIP, np.arange(10), fresh_rng(), ALL[5:])

        decoded = CODE.decode(replace(received, state=before.state))

        assert decoded.suspects == ALL[5:10]


class TestTolerance:
    @pytest.mark.parametrize(("tolerance", "decodes"), [(1e-14, False), (1e-10, True)])
    def test_allows_differences_between_the_devices_gradients(
        self, tolerance: float, decodes: bool
    ) -> None:
        rng = fresh_rng()
        code = DracoCyclic(41, tolerance=tolerance)
        trial = Trial.draw(code, rng)
        received = trial.received(FLIP, np.arange(20), rng)
        received.vectors[:] *= 1 + 1e-12 * rng.normal(size=received.vectors.shape)

        decoded = code.decode(received)

        assert (decoded.mean is not None) == decodes
        if decoded.mean is not None:
            assert relative_error(decoded.mean, trial.mean) < 1e-11
            assert decoded.suspects == ALL[:20]

    @pytest.mark.parametrize("tolerance", [0.0, 1e-16, 0.1])
    def test_rejects_values_outside_its_range(self, tolerance: float) -> None:
        with raises("invalid-value", "tolerance"):
            DracoCyclic(41, tolerance=tolerance)


@pytest.mark.long
@pytest.mark.parametrize(("n", "code"), [(12, DracoCyclic(5)), (12, DracoCyclic(6, values="real"))])
def test_each_vector_is_an_unbiased_estimate(n: int, code: DracoCyclic) -> None:
    gradients = fresh_rng(3).normal(1, 2, (n, 1))
    rng = fresh_rng(5)
    estimates = []
    for _ in range(3000):
        tasks, permutation = code.draw(n, rng)
        vectors = code.encode(gradients, code.subsets(tasks, permutation), tasks, n)
        estimates.append(
            code.unbiased_estimates(ReceivedVectors(vectors, ALL[:n], tasks, n, rng))[0, 0]
        )

    allowed = 4 * np.std(estimates) / np.sqrt(len(estimates))
    assert abs(np.mean(estimates) - gradients.mean()) < allowed


def test_each_device_gets_adjacent_subsets() -> None:
    tasks = np.array([3, 8])
    permutation = np.array([5, 0, 1, 7, 3, 8, 6, 2, 4])

    assert DracoCyclic(3).subsets(tasks, permutation).tolist() == [[7, 3, 8], [4, 5, 0]]


def test_does_not_modify_the_received_vectors() -> None:
    received = Trial.draw(CODE, fresh_rng()).received(ATTACKS["huge"], np.arange(20), fresh_rng())
    received.vectors.flags.writeable = received.tasks.flags.writeable = False
    before = received.vectors.tobytes()

    CODE.decode(received)

    assert received.vectors.tobytes() == before


@pytest.mark.parametrize("load", [-1, 0, 2])
def test_rejects_a_load_that_corrects_no_device(load: int) -> None:
    with raises("invalid-value", "load"):
        DracoCyclic(load)
