"""The decoder of DRACO's cyclic code: it locates erroneous rows and fits a codeword to the rest.

The code is from Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient Distributed
Training via Redundant Gradients", ICML 2018, Section 4. The paper's decoder assumes exact
arithmetic. The tolerances in this module, and its defense against framing attacks, are our own.

A *row* is the coded vector of one task, with Q values. The n rows form a cycle, in which row n − 1
is next to row 0. As in coding theory, an *erasure* is a row that is known to be unusable because it
is missing, not finite or far too large. An *error* is a wrong row that must be located. A fit
*excludes* the erasures and the errors, and *includes* all other rows.

In a *framing attack*, colluding devices on nearby rows choose errors that almost form a codeword.
The honest rows between theirs then look erroneous, and the decoded mean is wrong.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.algorithms.coding._error_locator import ErrorLocator
from comlad.algorithms.coding._reed_solomon import (
    CodewordFit,
    ComplexArray,
    ReedSolomonCode,
    RowIndices,
)

# A row is an erasure if one of its values exceeds `ReceivedRows.scale` by more than this factor.
_MAX_MAGNITUDE_RATIO = 1e4
# Random projections can increase a distance by up to about this factor.
_PROJECTION_SLACK = 10.0
# The error locator uses this many random projections, in addition to two per possible error.
_EXTRA_PROJECTIONS = 8
# The search stops at a fit whose distance is below this fraction of `ReceivedRows.max_distance`.
_GOOD_FIT_FRACTION = 0.3
# The next two limits apply to the estimated relative error of the decoded mean, in units of the
# tolerance. A mean whose error is at most this limit is accepted, whichever rows are really wrong.
_MAX_SAFE_MEAN_ERROR = 1e5
# A mean whose error could exceed this limit is rejected. Between the two limits, a mean is rejected
# only if the errors look like a framing attack.
_MAX_USABLE_MEAN_ERROR = 1e9
# A larger tolerance counts as this value in the two limits above. A safe mean therefore has a
# relative error of at most 1e5 · 1e-7 = 1%.
_MAX_MEAN_ERROR_UNIT = 1e-7
# Errors count as a framing attack if they are this close to a codeword, relative to their norm.
# In 1,000 trials with 20 independent errors among 100 rows, the errors were never this close.
# With more rows and fewer errors, independent errors occasionally are.
_FRAMING_DISTANCE = 2e-3
_FLOAT64_EPSILON = float(np.finfo(np.float64).eps)


@dataclass(frozen=True, eq=False)
class ReceivedRows:
    """The scaled rows of a received codeword, and their erasures.

    A *typical* value over the rows is the largest one after dropping as many rows as could be
    errors. Some honest row therefore reaches it, and attackers cannot inflate it.

    Args:
        code: The code that the honest rows follow.
        rows: The received rows divided by `scale`, shape (n, Q). Erased rows are zero.
        scale: The typical value of a row's largest magnitude, before scaling.
        erased: The indices of the erasures, ascending.
        max_errors: The number of errors that the code can locate in addition to the erasures.
        row_norm: The norm to which `tolerance` is relative, in units of `scale`. It is the typical
            Euclidean norm of a row, unless `with_tolerance` has replaced it.
        tolerance: The largest root mean square of the parity checks at which the rows still count
            as a codeword, relative to `row_norm`.
    """

    code: ReedSolomonCode
    rows: ComplexArray
    scale: float
    erased: RowIndices
    max_errors: int
    row_norm: float
    tolerance: float

    @property
    def max_distance(self) -> float:
        """The largest distance from a codeword that rounding can explain."""
        return self.tolerance * self.row_norm * float(np.sqrt(self.code.parities))

    @property
    def unscaled_norm(self) -> float:
        """`row_norm` in the units of the received vectors."""
        return self.row_norm * self.scale

    @property
    def max_excluded(self) -> int:
        """The largest number of rows that a fit may leave out."""
        return len(self.erased) + self.max_errors

    def covers(self, rounding: float, largest_norm: float) -> bool:
        """Return True if the tolerance is large enough for `rounding`, or a typical row is zero."""
        is_large_enough = rounding * largest_norm <= self.tolerance * self.unscaled_norm
        return is_large_enough or self.unscaled_norm == 0

    def with_tolerance(self, rounding: float, largest_norm: float) -> ReceivedRows:
        """Return the same rows with a tolerance that covers rounding on different hardware.

        Args:
            rounding: The bound on rounding differences, relative to `largest_norm`. It becomes the
                new `tolerance`.
            largest_norm: The largest `unscaled_norm` so far in the run. It replaces `row_norm`,
                because rounding errors do not shrink along with the gradients.

        Returns:
            `self` if it already `covers` the rounding.
        """
        if self.covers(rounding, largest_norm):
            return self
        return replace(self, row_norm=largest_norm / self.scale, tolerance=rounding)

    def deviations(self, fit: CodewordFit) -> NDArray[np.float64]:
        """The distance of each excluded row from the fitted codeword."""
        return np.asarray(np.linalg.norm(self.rows[fit.excluded] - fit.interpolated, axis=1))

    def explained_by_rounding(self, fit: CodewordFit) -> RowIndices:
        """Return the rows that a fit excludes although they differ from it only by rounding.

        Erased rows are never returned.
        """
        is_close = self.deviations(fit) <= _PROJECTION_SLACK * self.max_distance
        close = fit.excluded[is_close]
        if len(close) == 0:  # the common case, and setdiff1d is slow
            return close
        return np.setdiff1d(close, self.erased)

    def fit_without(self, excluded: RowIndices) -> CodewordFit | None:
        """Fit a codeword to the remaining rows; None if no codeword is close enough."""
        if len(excluded) > self.max_excluded:
            return None
        fit = self.code.fit(self.rows, excluded)
        return fit if fit.distance <= self.max_distance else None

    def is_ambiguous(self, fit: CodewordFit, located: RowIndices) -> bool:
        """Return True if the mean of a fit that `fit_without` accepted may be wrong.

        The mean may be wrong if the fit amplifies rounding errors too much, or if a framing attack
        has misled the error locator. A framing attack needs many errors on nearby rows, so only
        the parts of the cycle with many excluded rows are checked.

        Args:
            fit: The fit to check.
            located: The excluded rows of the fit that the error locator found, as opposed to the
                erasures and the suspects from the previous round.
        """
        if self._estimate_mean_error(fit, fit.excluded) > _MAX_SAFE_MEAN_ERROR:
            return True
        if len(located) == 0:
            return False
        enclosed, surrounding = dense_neighborhoods(self.code.n, fit.excluded, located)
        if len(enclosed) == 0:
            return False

        # The fit trusts the enclosed rows, but they could be the attackers' rows. Estimate how
        # accurate the mean is if they cannot be trusted either.
        doubtful = np.union1d(fit.excluded, enclosed)
        mean_error = self._estimate_mean_error(fit, doubtful)
        if mean_error > _MAX_USABLE_MEAN_ERROR:
            return True
        if mean_error <= _MAX_SAFE_MEAN_ERROR:
            return False

        # The mean depends on the enclosed rows, so test whether the errors of the surrounding rows
        # have the pattern of a framing attack. That test ignores all other doubtful rows.
        positions = np.searchsorted(fit.excluded, surrounding)
        errors = np.zeros_like(self.rows)
        errors[surrounding] = self.rows[surrounding] - fit.interpolated[positions]
        ignored = np.setdiff1d(doubtful, surrounding)
        return is_nearly_codeword(self.code, errors, ignored, self.max_excluded)

    def _estimate_mean_error(self, fit: CodewordFit, excluded: RowIndices) -> float:
        """Estimate the relative error of a mean that is decoded without the `excluded` rows.

        The result is in units of the tolerance. `fit` only provides the level of the noise.
        """
        # The fit spends one parity check on each row that it excludes. The noise has one dimension
        # per included row, but `fit.distance` measures only those of the remaining checks.
        remaining_checks = self.code.parities - len(fit.excluded)
        included_rows = self.code.n - len(fit.excluded)
        measured_fraction = np.sqrt(remaining_checks / included_rows)
        noise_norm = fit.distance / measured_fraction
        relative_noise = noise_norm / (self.row_norm or 1)
        relative_noise = max(relative_noise, _FLOAT64_EPSILON * np.sqrt(self.code.n))

        unit = min(self.tolerance, _MAX_MEAN_ERROR_UNIT)
        return self.code.mean_noise_gain(excluded) * float(relative_noise) / unit


def scale_rows(
    code: ReedSolomonCode, rows: ComplexArray, missing: RowIndices, tolerance: float
) -> ReceivedRows | None:
    """Scale the received rows, and find the erasures among them.

    With p parity checks and k erasures, the code can locate e errors if 2e + k ≤ p.

    Args:
        code: The code that the honest rows follow.
        rows: The received rows, shape (n, Q). They are not modified.
        missing: The indices of the rows that were not received.
        tolerance: The relative error that honest rows may have; see `ReceivedRows`.

    Returns:
        None if there are p or more erasures, because errors could then not even be detected.
    """
    magnitudes = np.maximum(np.abs(rows.real).max(axis=1), np.abs(rows.imag).max(axis=1))
    erased = np.union1d(missing, np.flatnonzero(~np.isfinite(magnitudes)))
    magnitudes[erased] = 0

    # The largest `max_errors` rows can all be erroneous. The next one is honest, or no larger
    # than an honest one.
    max_errors = (code.parities - len(erased)) // 2
    scale = float(np.sort(magnitudes)[::-1][max_errors])

    too_large = np.flatnonzero(magnitudes / _MAX_MAGNITUDE_RATIO > scale)
    erased = np.union1d(erased, too_large)
    if len(erased) >= code.parities:
        return None
    max_errors = (code.parities - len(erased)) // 2

    if scale == 0:
        scale = 1.0
    rows = rows / scale
    rows[erased] = 0
    descending_norms = np.sort(np.linalg.norm(rows, axis=1))[::-1]
    return ReceivedRows(
        code=code,
        rows=rows,
        scale=scale,
        erased=erased,
        max_errors=max_errors,
        row_norm=float(descending_norms[max_errors]),
        tolerance=tolerance,
    )


def decode(
    tolerance_levels: Sequence[ReceivedRows], suspects: RowIndices, rng: Generator
) -> CodewordFit | None:
    """Fit a codeword without the erroneous rows; None if those rows cannot be determined.

    Args:
        tolerance_levels: The same received rows with increasing tolerances. The first level at
            which a codeword fits determines the result.
        suspects: The rows of the devices that were erroneous in the previous round. They are tried
            before the error locator runs.
        rng: The generator for the error locator's random projections.
    """
    for received in tolerance_levels:
        closest = _closest_fit(received, suspects, rng)
        if closest is None:
            continue
        fit, located = closest
        fit = _include_correct_rows(received, fit)
        located = np.intersect1d(located, fit.excluded)
        return None if received.is_ambiguous(fit, located) else fit
    return None


def _closest_fit(
    received: ReceivedRows, suspects: RowIndices, rng: Generator
) -> tuple[CodewordFit, RowIndices] | None:
    """Find the closest fit among the candidate sets of excluded rows.

    Returns:
        The fit, and those of its excluded rows that the error locator found. None if no fit is
        within the tolerance.
    """
    best = None
    best_distance = np.inf
    for excluded, located in _candidates(received, suspects, rng):
        fit = received.fit_without(excluded)
        if fit is None:
            continue
        if best is None or fit.distance < best_distance:
            best = fit, located
            best_distance = fit.distance
            if best_distance <= _GOOD_FIT_FRACTION * received.max_distance:
                break
    return best


def _candidates(
    received: ReceivedRows, suspects: RowIndices, rng: Generator
) -> Iterator[tuple[RowIndices, RowIndices]]:
    """Yield sets of rows to exclude, starting with the sets that need no search.

    Each item is a pair: all rows to exclude, and those of them that the error locator found.
    """
    no_rows = np.empty(0, np.intp)
    yield received.erased, no_rows
    if len(suspects) > 0:
        yield np.union1d(received.erased, suspects), no_rows
    if received.max_errors == 0:
        return

    rows = received.rows
    width = 2 * received.max_errors + _EXTRA_PROJECTIONS
    if rows.shape[1] > width:  # this many random projections are as informative as all columns
        rows = rows @ (rng.normal(size=(rows.shape[1], width)) / np.sqrt(width))
    max_distance = _PROJECTION_SLACK * received.max_distance
    locator = ErrorLocator(received.code, rows, max_distance, rng)
    for excluded in locator.candidates(received.erased, received.max_errors):
        yield excluded, np.setdiff1d(excluded, received.erased)


def _include_correct_rows(received: ReceivedRows, fit: CodewordFit) -> CodewordFit:
    """Refit with each excluded row that agrees with the codeword, one row at a time."""
    # An interpolated row is less accurate than the included rows by its noise gain, so it may
    # deviate more. A gain below 1 does not tighten the test: the received row has its own noise.
    gains = np.maximum(received.code.noise_gains(fit.excluded), 1)
    deviations = received.deviations(fit) / gains
    is_correct = deviations <= _PROJECTION_SLACK * received.max_distance
    is_correct &= ~np.isin(fit.excluded, received.erased)

    correct_rows = fit.excluded[is_correct]
    closest_first = np.argsort(deviations[is_correct], kind="stable")
    for row in correct_rows[closest_first]:
        refit = received.fit_without(np.setdiff1d(fit.excluded, [row]))
        if refit is not None:
            fit = refit
    return fit


def dense_neighborhoods(
    n: int, excluded: RowIndices, located: RowIndices
) -> tuple[RowIndices, RowIndices]:
    """Find the included rows that are enclosed by many located errors.

    A row is enclosed if it lies in a window of consecutive rows that has at least two located
    errors for each included row.

    Args:
        n: The number of rows in the cycle.
        excluded: All rows that a fit excludes.
        located: The excluded rows that the error locator found.

    Returns:
        The enclosed rows, and the located errors that surround them. There is at most one enclosed
        row for every two rows in `located`; the rows in the densest windows take precedence.
    """
    # The scores in a window sum to at least 0 if it has two located errors for each included row.
    scores = np.full(n, -1.0)
    scores[excluded] = 0
    scores[located] = 0.5
    density = _best_window_sums(scores)
    density[excluded] = -1  # only included rows can be enclosed
    densest = np.argsort(-density, kind="stable")[: len(located) // 2]
    is_enclosed = density[densest] >= 0
    enclosed = np.sort(densest[is_enclosed])

    # The other included rows split the cycle into clusters. Number the clusters starting at such a
    # separator, because a cluster may wrap around from row n − 1 to row 0.
    is_separator = np.ones(n, bool)
    is_separator[excluded] = False
    is_separator[enclosed] = False
    first_separator = int(np.argmax(is_separator))
    rotated = np.roll(np.arange(n), -first_separator)
    cluster_of_row = np.empty(n, np.intp)
    cluster_of_row[rotated] = np.cumsum(is_separator[rotated])

    suspect_clusters = cluster_of_row[enclosed]
    is_in_suspect_cluster = np.isin(cluster_of_row[located], suspect_clusters)
    surrounding = located[is_in_suspect_cluster]
    return enclosed, surrounding


def _best_window_sums(scores: NDArray[np.float64]) -> NDArray[np.float64]:
    """For each row, find the largest sum of scores over a cyclic window that contains the row.

    This is Kadane's maximum subarray algorithm, run in both directions.
    """
    n = len(scores)
    # The best sums of the windows that end just before each row, and that start just after it.
    before = np.zeros(n)
    after = np.zeros(n)
    for _ in range(2):  # the second pass finds the windows that wrap around
        for row in range(n):
            previous = (row - 1) % n
            before[row] = max(0.0, before[previous] + scores[previous])
        for row in reversed(range(n)):
            following = (row + 1) % n
            after[row] = max(0.0, after[following] + scores[following])
    return before + scores + after


def is_nearly_codeword(
    code: ReedSolomonCode, errors: ComplexArray, excluded: RowIndices, max_excluded: int
) -> bool:
    """Return True if the errors nearly form a codeword, once a few rows are ignored.

    Args:
        code: The code of the received rows.
        errors: The error of each row, shape (n, Q); zero for the rows without a known error.
        excluded: The rows to ignore from the start. The search adds rows whose error is zero.
        max_excluded: The maximum number of rows to ignore.
    """
    nonzero = np.flatnonzero(errors.any(axis=1))
    max_distance = _FRAMING_DISTANCE * float(np.linalg.norm(errors))

    fit = code.fit(errors, excluded)
    while fit.distance > max_distance:
        if len(excluded) >= max_excluded:
            return False
        # Also ignore the zero row that deviates most from the codeword. The value −1 keeps argmax
        # away from all other rows.
        deviations = fit.deviations(errors)
        deviations[nonzero] = -1
        deviations[excluded] = -1
        excluded = np.union1d(excluded, [np.argmax(deviations)])
        fit = code.fit(errors, excluded)
    return True
