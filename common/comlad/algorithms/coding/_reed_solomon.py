"""The cyclic code of DRACO as a Reed-Solomon code over the complex numbers.

The code is from Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient Distributed
Training via Redundant Gradients", ICML 2018. A codeword is a matrix with one row for each of the n
tasks, and Q columns. The *syndrome* of a matrix is the parity-check matrix times that matrix; it is
zero exactly for a codeword.
"""

from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

ComplexArray = NDArray[np.complexfloating[Any, Any]]
RowIndices = NDArray[np.intp]


@dataclass(frozen=True, eq=False)
class ReedSolomonCode:
    """DRACO's cyclic code for n devices: its weights, parity checks and least-squares fits.

    Row i of a codeword is r_i = Σ_t c_t g_{i+t} for t = 0, …, load − 1. Here g_k is the gradient at
    position k, and indices are modulo n. The Fourier transform of the weights c vanishes at the
    load − 1 frequencies farthest from zero. The transform of the rows over i therefore vanishes at
    those frequencies too, which gives the parity checks. The other m = n − load + 1 frequencies
    carry the gradients. Frequency zero is the mean gradient, because Σ_t c_t = 1.

    Up to known factors, the weights form the encoding matrix W of DRACO, Section 4:
    W[k, k+t] = √n · exp(2πi·kp/n) · c_t, where p = ⌊(m−1)/2⌋ is the center frequency.
    """

    n: int
    weights: ComplexArray  # c, shape (load,); real if m is odd
    checks: ComplexArray  # the parity-check matrix, shape (load − 1, n), with orthonormal rows

    @property
    def parities(self) -> int:
        """The number of parity checks, load − 1."""
        return len(self.checks)

    def error_signatures(self, length: int) -> ComplexArray:
        """Return the sequence that an error in each row adds to the syndrome, up to a factor.

        The result has shape (length, n), and its entry (j, k) is exp(−2πi·jk/n).
        """
        return _roots_of_unity(self.n, -np.outer(np.arange(length), np.arange(self.n)))

    def fit(self, rows: ComplexArray, excluded: RowIndices) -> CodewordFit:
        """Fit a codeword to the rows by least squares, ignoring the `excluded` rows.

        `rows` has shape (n, Q) and is not modified. There must be fewer excluded rows than
        `parities`.
        """
        if len(excluded) > 0:
            rows = rows.copy()
            rows[excluded] = 0

        # Solve only for the values of the excluded rows. This system is smaller than the one for
        # the gradients, and equally well conditioned.
        syndrome = self.checks @ rows
        basis, triangle = _factorize(self, tuple(excluded.tolist()))
        projected = basis.conj().T @ syndrome
        return CodewordFit(
            code=self,
            excluded=excluded,
            rows=rows,
            residual=syndrome - basis @ projected,
            interpolated=-np.linalg.solve(triangle, projected),
        )

    def noise_gains(self, excluded: RowIndices) -> NDArray[np.float64]:
        """Return the factor by which a fit amplifies noise in each row that it interpolates.

        The noise is assumed to be independent and equally large in all included rows. The result
        has one entry per excluded row.
        """
        interpolation = _interpolation(self, tuple(excluded.tolist()))
        return np.asarray(np.linalg.norm(interpolation, axis=1))

    def mean_noise_gain(self, excluded: RowIndices) -> float:
        """Return the factor by which noise in the included rows carries over to the mean.

        The factor is 1/√n if no row is excluded.
        """
        interpolation = _interpolation(self, tuple(excluded.tolist()))
        # An included row enters the mean once directly, and again through the interpolated rows.
        weights = 1 + interpolation.sum(axis=0)
        weights[excluded] = 0
        return float(np.linalg.norm(weights)) / self.n


@dataclass(frozen=True, eq=False)
class CodewordFit:
    """The codeword that is closest to the included rows, which are all rows but the excluded ones.

    Args:
        code: The code to which the codeword belongs.
        excluded: The indices of the e rows that the fit ignores.
        rows: The received rows, shape (n, Q), with zeros in the excluded rows.
        residual: The part of the syndrome that the excluded rows cannot explain, shape
            (`code.parities`, Q).
        interpolated: The codeword's values in the excluded rows, shape (e, Q).
    """

    code: ReedSolomonCode
    excluded: RowIndices
    rows: ComplexArray
    residual: ComplexArray
    interpolated: ComplexArray

    @property
    def distance(self) -> float:
        """The distance between the included rows and the codeword."""
        return float(np.linalg.norm(self.residual))

    @property
    def mean(self) -> ComplexArray:
        """The codeword at frequency zero, shape (Q,): the mean of all gradients."""
        return np.asarray((self.rows.sum(axis=0) + self.interpolated.sum(axis=0)) / self.code.n)

    def deviations(self, rows: ComplexArray) -> NDArray[np.float64]:
        """Return the distance of each row from the codeword, shape (n,).

        `rows` must be the matrix that was fitted, with the original values of the excluded rows.
        """
        differences = self.code.checks.conj().T @ self.residual
        differences[self.excluded] = rows[self.excluded] - self.interpolated
        return np.asarray(np.linalg.norm(differences, axis=1))


@cache
def reed_solomon_code(n: int, load: int) -> ReedSolomonCode:
    """The code for n devices with `load` subsets each, 1 <= load <= n."""
    # The gradients use the frequencies from −⌊(m−1)/2⌋ to ⌊m/2⌋, and the checks use the rest.
    m = n - load + 1
    frequencies = m // 2 + 1 + np.arange(load - 1)
    checks = _roots_of_unity(n, -np.outer(frequencies, np.arange(n))) / np.sqrt(n)
    weights = _weights(n, load)

    # The code is cached, so all callers share these arrays.
    weights.flags.writeable = False
    checks.flags.writeable = False
    return ReedSolomonCode(n, weights, checks)


@lru_cache(maxsize=1)  # a decoder asks for the same rows several times in a round
def _factorize(code: ReedSolomonCode, excluded: tuple[int, ...]) -> tuple[ComplexArray, ...]:
    """The QR factorization of the parity checks' columns for the excluded rows."""
    return np.linalg.qr(code.checks[:, excluded])


@lru_cache(maxsize=1)
def _interpolation(code: ReedSolomonCode, excluded: tuple[int, ...]) -> ComplexArray:
    """Return the matrix that computes a fit's e excluded rows from all rows, shape (e, n)."""
    basis, triangle = _factorize(code, excluded)
    interpolation: ComplexArray = -np.linalg.solve(triangle, basis.conj().T @ code.checks)
    interpolation[:, excluded] = 0
    return interpolation


def _weights(n: int, load: int) -> ComplexArray:
    """The weights c of `ReedSolomonCode`, shape (load,)."""
    # The weights are the coefficients of the polynomial whose roots are exp(2πi·u/n) for load − 1
    # consecutive integers u. By the q-binomial theorem, their moduli are products of sines, which
    # can be computed accurately. Solving a linear system would be inaccurate: its condition number
    # is 10^17 for n = 100 and load = 41. Multiplying from the middle outward avoids overflow.
    middle = (load - 1) // 2
    t = np.arange(middle, load - 1)
    # The ratio |c_{t+1}| / |c_t| for each t in the upper half. The lower half is its mirror image.
    ratios = np.sin(np.pi * (load - 1 - t) / n) / np.sin(np.pi * (t + 1) / n)
    upper_moduli = np.cumprod(ratios)
    moduli = np.ones(load)
    moduli[middle + 1 :] = upper_moduli
    moduli[: len(upper_moduli)] = upper_moduli[::-1]

    weights: ComplexArray = moduli.astype(np.complex128)
    if (n - load) % 2 == 1:  # with an even m, frequency zero is off-center
        weights *= np.exp(-1j * np.pi / n * (np.arange(load) - (load - 1) / 2))
    weights /= weights.real.sum()
    return weights


def _roots_of_unity(n: int, powers: NDArray[np.intp]) -> ComplexArray:
    """exp(2πi/n) to the given powers, accurate to machine precision."""
    # Reduce the angles to ±45°, where sine and cosine are most accurate.
    quarters = np.arange(n) * 4  # each angle, in units of 1/n of a quarter turn
    quarter_turns = (quarters + n // 2) // n  # rounded to the nearest
    angles = np.pi / 2 / n * (quarters - quarter_turns * n)
    rotations = np.array([1, 1j, -1, -1j])[quarter_turns % 4]
    roots = (np.cos(angles) + 1j * np.sin(angles)) * rotations
    return np.asarray(roots[powers % n])
