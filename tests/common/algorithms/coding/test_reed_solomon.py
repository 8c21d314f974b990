import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import fresh_rng

from comlad.algorithms.coding._reed_solomon import ComplexArray, ReedSolomonCode, reed_solomon_code

SIZES = [(3, 3), (4, 4), (15, 7), (20, 9), (100, 41), (300, 42)]


def code_matrix(code: ReedSolomonCode) -> ComplexArray:
    """W: row i has the weight of each gradient in row i of a codeword."""
    matrix = np.zeros((code.n, code.n), np.complex128)
    for i in range(code.n):
        for t, weight in enumerate(code.weights):
            matrix[i, (i + t) % code.n] = weight
    return matrix


def fourier_matrix(n: int) -> ComplexArray:
    """The unitary F of DRACO: F[i, u] = exp(2πi·iu/n) / √n."""
    i = np.arange(n)
    transform: ComplexArray = np.exp(2j * np.pi * (np.outer(i, i) % n) / n) / np.sqrt(n)
    return transform


def draco_matrix(n: int, s: int, p: int) -> ComplexArray:
    """W = C1·Q of DRACO, Section 4, where Q[p, :] = 1 and W has the cyclic support."""
    m = n - 2 * s
    basis = fourier_matrix(n)[:, :m]
    unused = [i for i in range(n) if i not in {-t % n for t in range(2 * s + 1)}]
    others = [u for u in range(m) if u != p]
    q = np.ones(m, np.complex128)
    q[others] = np.linalg.solve(basis[np.ix_(unused, others)], -basis[unused, p])
    u = np.arange(m)
    k = np.arange(n)
    encoded = q[:, None] * np.exp(-2j * np.pi * np.outer(u - p, k) / n)
    matrix: ComplexArray = basis @ encoded
    return matrix


@pytest.mark.parametrize(("n", "s"), [(15, 3), (20, 4), (11, 2)])
def test_equals_draco_up_to_known_factors(n: int, s: int) -> None:
    p = (n - 2 * s - 1) // 2

    code = code_matrix(reed_solomon_code(n, 2 * s + 1))

    factors = np.sqrt(n) * np.exp(2j * np.pi * np.arange(n) * p / n)
    assert factors[:, None] * code == pytest.approx(draco_matrix(n, s, p), abs=1e-12)


@pytest.mark.parametrize(("n", "load"), SIZES)
class TestEveryCode:
    def test_codewords_pass_the_parity_checks(self, n: int, load: int) -> None:
        code = reed_solomon_code(n, load)

        assert np.abs(code.checks @ code_matrix(code)).max() < 1e-15

    def test_parity_checks_are_orthonormal(self, n: int, load: int) -> None:
        code = reed_solomon_code(n, load)
        frequencies = np.arange(n - load + 1) - (n - load) // 2

        carriers = fourier_matrix(n)[:, frequencies]
        products = code.checks @ np.hstack([code.checks.conj().T, carriers])

        np.testing.assert_allclose(products, np.eye(load - 1, n), rtol=0, atol=1e-12)

    def test_weights_have_the_sum_1(self, n: int, load: int) -> None:
        weights = reed_solomon_code(n, load).weights

        assert weights.sum() == pytest.approx(1, abs=1e-15)

    def test_weights_are_real_and_positive_if_n_minus_load_is_even(self, n: int, load: int) -> None:
        weights = reed_solomon_code(n, load).weights

        assert (not weights.imag.any()) == ((n - load) % 2 == 0)
        assert (weights.real >= 0).all()

    def test_is_cached_and_read_only(self, n: int, load: int) -> None:
        code = reed_solomon_code(n, load)

        assert reed_solomon_code(n, load) is code
        assert not code.weights.flags.writeable
        assert not code.checks.flags.writeable


def test_weights_are_small_at_the_papers_size() -> None:
    # With the centre frequency p at an edge of the band, max|W| would be 2.5e7.
    assert np.sqrt(100) * np.abs(reed_solomon_code(100, 41).weights).max() < 1.2


class TestFit:
    def codeword(self, code: ReedSolomonCode) -> tuple[ComplexArray, NDArray[np.float64]]:
        gradients = fresh_rng().normal(1, 1, (code.n, 7))
        return code_matrix(code) @ gradients, gradients.mean(axis=0)

    @pytest.mark.parametrize("excluded", [[], [3], [0, 1, 14], [2, 5, 7, 11, 13]])
    def test_mean_ignores_excluded_rows(self, excluded: list[int]) -> None:
        code = reed_solomon_code(15, 7)
        rows, mean = self.codeword(code)
        indices = np.array(excluded, np.intp)
        rows[indices] = 1e3

        fit = code.fit(rows, indices)

        assert fit.distance < 1e-13
        assert fit.mean == pytest.approx(mean, abs=1e-13)
        assert fit.interpolated == pytest.approx(self.codeword(code)[0][indices], abs=1e-13)

    def test_distance_is_that_of_a_least_squares_fit(self) -> None:
        code = reed_solomon_code(15, 7)
        excluded = np.array([2, 3])
        rows, _ = self.codeword(code)
        rows[3, 0] += 5
        rows[9, 1] += 1e-3

        fit = code.fit(rows, excluded)

        band = np.asarray(fourier_matrix(15)[:, (np.arange(9) - 4) % 15], np.complex128)
        included = np.asarray(np.delete(rows, excluded, axis=0), np.complex128)
        solution = np.linalg.lstsq(np.delete(band, excluded, axis=0), included, rcond=None)[0]
        codeword = band @ solution
        assert fit.distance == pytest.approx(
            np.linalg.norm(np.delete(rows - codeword, excluded, axis=0))
        )
        assert fit.deviations(rows) == pytest.approx(np.linalg.norm(rows - codeword, axis=1))

    @pytest.mark.parametrize("excluded", [[], [4], [0, 1, 2], [0, 3, 9]])
    def test_noise_gains(self, excluded: list[int]) -> None:
        code = reed_solomon_code(15, 7)
        indices = np.array(excluded, np.intp)
        noise = np.eye(15, dtype=np.complex128)

        fit = code.fit(noise, indices)

        # Column j is the effect of noise 1 in row j.
        assert code.mean_noise_gain(indices) == pytest.approx(np.linalg.norm(fit.mean))
        assert code.noise_gains(indices) == pytest.approx(np.linalg.norm(fit.interpolated, axis=1))
