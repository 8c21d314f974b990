"""Locate erroneous rows in a received codeword of DRACO's cyclic code.

The *syndrome* is the parity-check matrix times the n received rows. It is zero for a codeword, so
it depends only on the errors. Along the syndrome, an error in row k contributes a geometric
sequence with the ratio exp(−2πi·k/n). We call this sequence the *signature* of row k.

Finding the erroneous rows is therefore the same problem as finding the frequencies in a sum of
sinusoids. We solve it with MUSIC (Schmidt, IEEE Transactions on Antennas and Propagation, 1986).
MUSIC cuts the syndrome into overlapping windows, and splits their span into a signal subspace and a
noise subspace. The signatures of the erroneous rows are orthogonal to the noise subspace. For e
errors, the shortest usable window has e + 1 entries, and MUSIC then reduces to Prony's method.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.algorithms.coding._reed_solomon import ComplexArray, ReedSolomonCode, RowIndices

# Singular values below this fraction of the largest may be noise. Errors can be of any size, so
# several thresholds are tried.
_RANK_THRESHOLDS = (1e-13, 1e-10, 1e-6)
# The number of random combinations of columns that are searched separately.
_RANDOM_COMBINATIONS = 4
# The number of times that a guess is replaced with the rows that deviate most from its fit.
_REFINEMENTS = 4
# The number of times that the search restarts with half of the best guess erased.
_RESTARTS = 3


@dataclass(frozen=True, eq=False)
class ErrorLocator:
    """A search for sets of rows whose removal leaves a codeword.

    Args:
        code: The code that the honest rows follow.
        rows: The received rows, shape (n, Q), with zeros in the erased rows. A few random
            projections of the columns work as well as all Q columns.
        max_distance: The largest distance between the remaining rows and a codeword.
        rng: The generator for random combinations of columns.
    """

    code: ReedSolomonCode
    rows: ComplexArray
    max_distance: float
    rng: Generator

    def candidates(
        self, erased: RowIndices, max_errors: int, restarts: int = _RESTARTS
    ) -> Iterator[RowIndices]:
        """Yield sets of rows without which the remaining rows are close to a codeword.

        The sets are computed lazily, so the caller should stop at the first one that is good.

        Args:
            erased: The rows that are known to be unusable. Every set contains them.
            max_errors: The maximum number of other rows in a set.
            restarts: How many times the search may start again with more rows erased.
        """
        tried: set[bytes] = set()
        last_ranking = np.empty(0, np.intp)
        for error_count, ranking in self._guesses(erased, max_errors):
            last_ranking = ranking
            guess = ranking[:error_count]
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
                deviations[erased] = -1  # erased rows are excluded anyway
                guess = _indices_of_largest(deviations, error_count)

        if restarts > 0 and max_errors > 1:
            # The top-ranked rows are the most reliable, and erasing them exposes the others.
            top_half = last_ranking[: (max_errors + 1) // 2]
            yield from self.candidates(
                erased=np.union1d(erased, top_half),
                max_errors=max_errors - len(top_half),
                restarts=restarts - 1,
            )

    def _guesses(self, erased: RowIndices, max_errors: int) -> Iterator[tuple[int, RowIndices]]:
        """Yield pairs of an estimated number of errors and a ranking of the rows.

        A ranking lists the `max_errors` most suspicious rows, starting with the most suspicious.
        """
        rankings = []
        for error_count, scores in self._score_rows(erased, max_errors):
            ranking = np.argsort(scores, kind="stable")[:max_errors]
            rankings.append(ranking)
            if error_count <= max_errors:
                yield error_count, ranking

        # The estimates of the number of errors may all be wrong. So try each ranking again with as
        # many rows as the code can exclude.
        for ranking in rankings:
            yield max_errors, ranking

    def _score_rows(
        self, erased: RowIndices, max_errors: int
    ) -> Iterator[tuple[int, NDArray[np.float64]]]:
        """Run MUSIC in several ways, and yield its estimated numbers of errors and its scores.

        The scores have shape (n,). An erroneous row has a score near 0.
        """
        rows = self.rows.copy()
        rows[erased] = 0
        syndrome = self.code.checks @ rows
        # A signature starts at 1, so its second entry is the ratio of its geometric sequence.
        signatures = self.code.error_signatures(length=2)
        erased_ratios = signatures[1, erased]
        for ratio in erased_ratios:
            # This difference cancels the signature of one erased row. The contributions of all
            # other rows are only scaled, so they remain geometric with the same ratios.
            syndrome = syndrome[1:] - ratio * syndrome[:-1]

        # Long windows separate nearby rows best, but they need as many independent columns as there
        # are errors. Short windows need fewer columns, because each column gives several windows.
        longest = len(syndrome)
        shortest = max_errors + 1
        for length in sorted({longest, (longest + shortest) // 2, shortest}, reverse=True):
            windows = _stack_windows(syndrome, length, self.rng)
            yield from self._music(windows, erased, max_errors)

        # Also search single random combinations of the columns. As in DRACO's decoder, their
        # coefficients are normal with mean 1.
        for _ in range(_RANDOM_COMBINATIONS):
            coefficients = self.rng.normal(loc=1, scale=1, size=(syndrome.shape[1], 1))
            windows = _stack_windows(syndrome @ coefficients, shortest, self.rng)
            yield from self._music(windows, erased, max_errors)

    def _music(
        self, windows: ComplexArray, erased: RowIndices, max_errors: int
    ) -> Iterator[tuple[int, NDArray[np.float64]]]:
        """Yield each plausible rank of the signal subspace, with the score of every row.

        `windows` has one window of the syndrome per column. The score of a row is the norm of its
        signature after projection onto the noise subspace. Erased rows have an infinite score.
        """
        try:
            left_vectors, singular_values, _ = np.linalg.svd(windows, full_matrices=True)
        except np.linalg.LinAlgError:  # LAPACK's fast algorithm occasionally fails to converge
            squares, left_vectors = np.linalg.eigh(windows @ windows.conj().T)
            left_vectors = left_vectors[:, ::-1]
            singular_values = np.sqrt(np.maximum(squares[::-1], 0))

        max_rank = len(windows) - 1  # leaves one dimension for the noise
        ranks = {min(max_errors, max_rank)}
        for threshold in _RANK_THRESHOLDS:
            rank = int(np.count_nonzero(singular_values > threshold * singular_values[0]))
            ranks.add(min(rank, max_rank))

        signatures = self.code.error_signatures(len(windows))
        for rank in sorted(ranks):
            noise_basis = left_vectors[:, rank:]
            scores = np.linalg.norm(noise_basis.conj().T @ signatures, axis=0)
            scores[erased] = np.inf
            yield rank, scores


def _stack_windows(sequences: ComplexArray, window: int, rng: Generator) -> ComplexArray:
    """Cut each column into all its overlapping windows, and return the windows as columns.

    Args:
        sequences: One sequence per column, shape (length, c).
        window: The number of entries in a window.
        rng: If there are more than 2 · `window` windows, they are replaced with that many random
            combinations, which are drawn from this generator.

    Returns:
        A matrix with `window` rows and at most 2 · `window` columns.
    """
    shifts = len(sequences) - window + 1
    windows = np.hstack([sequences[shift : shift + window] for shift in range(shifts)])
    if windows.shape[1] > 2 * window:
        windows = windows @ rng.normal(size=(windows.shape[1], 2 * window))
    return windows


def _indices_of_largest(values: NDArray[np.float64], count: int) -> RowIndices:
    """Indices of the `count` largest values, largest first."""
    return np.asarray(np.argsort(-values, kind="stable")[:count])
