"""Locate erroneous rows in a received codeword of DRACO's cyclic code.

The syndrome of the received rows (the parity checks times the rows) is the sum of the Fourier
transforms of all errors. The transform of an error in row k is a geometric sequence over adjacent
frequencies, with ratio exp(−2πi·k/n). So the rows are the frequencies in a sum of sinusoids. They
are found by MUSIC (Schmidt, IEEE Transactions on Antennas and Propagation, 1986), with windows
down to the length of Prony's method.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.coding._reed_solomon import ComplexArray, ReedSolomonCode, RowIndices

# Singular values below this fraction of the largest may be noise. Errors can be of any size, so
# several thresholds are tried.
_NOISE = (1e-13, 1e-10, 1e-6)
# The number of random combinations of columns that are searched separately.
_COMBINATIONS = 4
# The number of times that a guess is replaced with the rows that deviate most from its fit.
_REFINEMENTS = 4
# The number of times that the search restarts with half of the best guess erased.
_RESTARTS = 3


@dataclass(frozen=True, eq=False)
class ErrorLocator:
    """A search for sets of rows whose removal leaves a codeword."""

    code: ReedSolomonCode
    rows: ComplexArray  # shape (n, Q), zero where erased; random projections of the columns suffice
    max_distance: float  # between the included rows and a codeword
    rng: Generator

    def candidates(
        self, erased: RowIndices, max_errors: int, restarts: int = _RESTARTS
    ) -> Iterator[RowIndices]:
        """Yield the `erased` rows together with 1 to `max_errors` more, smallest sets first."""
        tried: set[bytes] = set()
        order = np.empty(0, np.intp)  # a restart uses the order of the last guess
        for size, order in self._guesses(erased, max_errors):
            guess = order[:size]
            for _ in range(_REFINEMENTS):
                excluded = np.union1d(erased, guess)
                if excluded.tobytes() in tried:
                    break
                tried.add(excluded.tobytes())
                fit = self.code.fit(self.rows, excluded)
                if fit.distance <= self.max_distance:
                    yield excluded
                # As in least trimmed squares, exclude the rows with the largest deviations next.
                deviations = fit.deviations(self.rows)
                deviations[erased] = -1
                guess = _largest(deviations, size)

        if restarts > 0 and max_errors > 1:
            # The top-ranked rows are the most reliable, and erasing them exposes the others.
            top_half = order[: (max_errors + 1) // 2]
            yield from self.candidates(
                erased=np.union1d(erased, top_half),
                max_errors=max_errors - len(top_half),
                restarts=restarts - 1,
            )

    def _guesses(self, erased: RowIndices, max_errors: int) -> Iterator[tuple[int, RowIndices]]:
        """Yield possible numbers of errors, each with the rows by decreasing likelihood."""
        orders = []
        for rank, scores in self._rankings(erased, max_errors):
            order = _largest(-scores, max_errors)
            orders.append(order)
            if rank <= max_errors:
                yield rank, order
        for order in orders:
            yield max_errors, order

    def _rankings(
        self, erased: RowIndices, max_errors: int
    ) -> Iterator[tuple[int, NDArray[np.float64]]]:
        """Yield possible numbers of errors, each with a score per row that is near 0 for errors."""
        rows = self.rows.copy()
        rows[erased] = 0
        syndrome = self.code.checks @ rows
        erased_ratios = self.code.error_signatures(length=2)[1, erased]
        for ratio in erased_ratios:
            # Removes the sequence of an erased row; the others keep their ratios.
            syndrome = syndrome[1:] - ratio * syndrome[:-1]

        # Long windows (MUSIC) separate close rows best but need as many independent columns as
        # errors; short ones (smoothed MUSIC, down to Prony's method) need fewer columns.
        longest = len(syndrome)
        shortest = max_errors + 1
        for length in sorted({longest, (longest + shortest) // 2, shortest}, reverse=True):
            windows = _hankel(syndrome, length, self.rng)
            yield from self._music(windows, erased, max_errors)

        for _ in range(_COMBINATIONS):
            coefficients = self.rng.normal(loc=1, scale=1, size=(syndrome.shape[1], 1))
            windows = _hankel(syndrome @ coefficients, shortest, self.rng)
            yield from self._music(windows, erased, max_errors)

    def _music(
        self, windows: ComplexArray, erased: RowIndices, max_errors: int
    ) -> Iterator[tuple[int, NDArray[np.float64]]]:
        """Yield possible ranks of the signal, each with every row's norm in the noise subspace."""
        try:
            left, singular_values, _ = np.linalg.svd(windows, full_matrices=True)
        except np.linalg.LinAlgError:  # LAPACK's fast algorithm occasionally fails to converge
            squares, left = np.linalg.eigh(windows @ windows.conj().T)
            left = left[:, ::-1]
            singular_values = np.sqrt(np.maximum(squares[::-1], 0))

        max_rank = len(windows) - 1  # leaves one dimension for the noise
        ranks = {min(max_errors, max_rank)}
        for threshold in _NOISE:
            rank = int(np.count_nonzero(singular_values > threshold * singular_values[0]))
            ranks.add(min(rank, max_rank))

        signatures = self.code.error_signatures(len(windows))
        for rank in sorted(ranks):
            noise_basis = left[:, rank:]
            scores = np.linalg.norm(noise_basis.conj().T @ signatures, axis=0)
            scores[erased] = np.inf
            yield rank, scores


def _hankel(sequences: ComplexArray, window: int, rng: Generator) -> ComplexArray:
    """All windows of the sequences in the columns, or random combinations if there are too many."""
    shifts = len(sequences) - window + 1
    windows = np.hstack([sequences[shift : shift + window] for shift in range(shifts)])
    if windows.shape[1] > 2 * window:
        windows = windows @ rng.normal(size=(windows.shape[1], 2 * window))
    return windows


def _largest(values: NDArray[np.float64], count: int) -> RowIndices:
    """Indices of the `count` largest values, largest first."""
    return np.asarray(np.argsort(-values, kind="stable")[:count])
