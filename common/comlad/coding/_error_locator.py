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
        tried = set[bytes]()
        order = erased[:0]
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
        if restarts and max_errors > 1:
            # The top-ranked rows are the most reliable, and erasing them exposes the others.
            half = order[: (max_errors + 1) // 2]
            erased = np.union1d(erased, half)
            yield from self.candidates(erased, max_errors - len(half), restarts - 1)

    def _guesses(self, erased: RowIndices, max_errors: int) -> Iterator[tuple[int, RowIndices]]:
        """Yield possible numbers of errors, each with the rows by decreasing likelihood."""
        orders = []
        for rank, scores in self._rankings(erased, max_errors):
            orders.append(_largest(-scores, max_errors))
            if rank <= max_errors:
                yield rank, orders[-1]
        for order in orders:
            yield max_errors, order

    def _rankings(
        self, erased: RowIndices, max_errors: int
    ) -> Iterator[tuple[int, NDArray[np.float64]]]:
        """Yield possible numbers of errors, each with a score per row that is near 0 for errors."""
        rows = self.rows.copy()
        rows[erased] = 0
        syndrome = self.code.checks @ rows
        for ratio in self.code.error_signatures(2)[1, erased]:
            # Removes the sequence of an erased row; the others keep their ratios.
            syndrome = syndrome[1:] - ratio * syndrome[:-1]
        length = len(syndrome)
        # Long windows (MUSIC) separate close rows best but need as many independent columns as
        # errors; short ones (smoothed MUSIC, down to Prony's method) need fewer columns.
        lengths = {length, (length + max_errors + 1) // 2, max_errors + 1}
        for window in sorted(lengths, reverse=True):
            yield from self._music(_hankel(syndrome, window, self.rng), erased, max_errors)
        for _ in range(_COMBINATIONS):
            combination = syndrome @ self.rng.normal(1, 1, (syndrome.shape[1], 1))
            windows = _hankel(combination, max_errors + 1, self.rng)
            yield from self._music(windows, erased, max_errors)

    def _music(
        self, windows: ComplexArray, erased: RowIndices, max_errors: int
    ) -> Iterator[tuple[int, NDArray[np.float64]]]:
        try:
            left, values, _ = np.linalg.svd(windows, full_matrices=True)
        except np.linalg.LinAlgError:  # LAPACK's fast algorithm occasionally fails to converge
            squares, left = np.linalg.eigh(windows @ windows.conj().T)
            left = left[:, ::-1]
            values = np.sqrt(np.maximum(squares[::-1], 0))
        signatures = self.code.error_signatures(len(windows))
        ranks = {max_errors, *(int(np.count_nonzero(values > part * values[0])) for part in _NOISE)}
        for rank in sorted({min(rank, len(windows) - 1) for rank in ranks}):
            scores = np.linalg.norm(left[:, rank:].conj().T @ signatures, axis=0)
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
