"""The decoder of DRACO's cyclic code: it locates erroneous rows and fits a codeword to the rest.

A row is the coded vector of a device. As in coding theory, an *erasure* is a row that is known to
be unusable because it is missing, not finite or far too large. An *error* is a wrong row that must
be located.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.coding._error_locator import ErrorLocator
from comlad.coding._reed_solomon import CodewordFit, ComplexArray, ReedSolomonCode, RowIndices

# A row with a value above this multiple of `ReceivedRows.scale` is an erasure.
_MAX_SIZE = 1e4
# Random projections can increase a distance by up to about this factor.
_PROJECTION_SLACK = 10.0
# The error locator uses this many random projections, in addition to two per possible error.
_EXTRA_PROJECTIONS = 8
# A fit within this fraction of the maximum distance is accepted without trying other candidates.
_CLOSE = 0.3
# Limits on the error of the decoded mean, in units of the tolerance. Up to the first, the mean is
# always accepted. Above the second, it is always rejected, even without collusion.
_MAX_ERROR = 1e5
_USELESS_ERROR = 1e9
# The cap on that unit, which keeps the error of an accepted mean below 1%.
_MAX_UNIT = 1e-7
# The errors of a framing attack are at most this far from a codeword, relative to their norm.
# Uncoordinated errors never came this close in 1,000 random sets of 20 rows out of 100, although
# some do with more rows and fewer errors.
_FRAMING_DISTANCE = 2e-3
_ROUNDING = float(np.finfo(np.float64).eps)


@dataclass(frozen=True, eq=False)
class ReceivedRows:
    """The scaled rows of a received codeword, and their erasures."""

    code: ReedSolomonCode
    rows: ComplexArray  # in units of `scale` and zero where erased; shape (n, Q)
    scale: float  # the largest magnitude in a typical row
    erased: RowIndices
    max_errors: int  # the number of errors that the code can still locate
    row_norm: float  # the typical norm of a row, in units of `scale`
    tolerance: float  # the largest RMS of a codeword's parity checks, relative to `row_norm`

    @property
    def max_distance(self) -> float:
        """The largest distance from a codeword that rounding can explain."""
        return self.tolerance * self.row_norm * float(np.sqrt(self.code.parities))

    @property
    def size(self) -> float:
        """The typical norm of an unscaled row; some honest row has at least this norm."""
        return self.row_norm * self.scale

    @property
    def max_excluded(self) -> int:
        """The largest number of rows that a fit may leave out."""
        return len(self.erased) + self.max_errors

    def with_tolerance(self, rounding: float, largest: float) -> "ReceivedRows":
        """The same rows with a tolerance of at least `rounding` times the `largest` size."""
        if not self.size or rounding * largest <= self.tolerance * self.size:
            return self
        return replace(self, row_norm=largest / self.scale, tolerance=rounding)

    def deviations(self, fit: CodewordFit) -> NDArray[np.float64]:
        """The distance of each excluded row from the fitted codeword."""
        return np.asarray(np.linalg.norm(self.rows[fit.excluded] - fit.interpolated, axis=1))

    def explained_by_rounding(self, fit: CodewordFit) -> RowIndices:
        """The excluded rows of a fit that are about as close to its codeword as honest ones."""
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

        In a framing attack, the attackers' errors form a codeword except in a few honest rows
        between them, so the honest rows look erroneous. This requires many errors close together,
        so only neighborhoods with many excluded rows are checked. `located` contains the excluded
        rows that only the error locator found.
        """
        if self._mean_error(fit, fit.excluded) > _MAX_ERROR:
            return True
        if len(located) == 0:
            return False
        between, around = dense_neighborhoods(self.code.n, fit.excluded, located)
        if len(between) == 0:
            return False

        # Either the surrounding rows or the rows between them are wrong. Check if that matters.
        alternative = np.union1d(fit.excluded, between)
        error = self._mean_error(fit, alternative)
        if error > _USELESS_ERROR:
            return True
        if error <= _MAX_ERROR:
            return False

        # It matters, so check if the surrounding errors have the pattern of a framing attack.
        positions = np.searchsorted(fit.excluded, around)
        errors = np.zeros_like(self.rows)
        errors[around] = self.rows[around] - fit.interpolated[positions]
        excluded = np.setdiff1d(alternative, around)
        return is_nearly_codeword(self.code, errors, excluded, self.max_excluded)

    def _mean_error(self, fit: CodewordFit, excluded: RowIndices) -> float:
        """The error of the mean without the excluded rows, in units of the tolerance."""
        # The fit's distance reflects only the fraction of the noise in the unused parity checks.
        unused_checks = self.code.parities - len(fit.excluded)
        included_rows = self.code.n - len(fit.excluded)
        measured = fit.distance / np.sqrt(unused_checks / included_rows) / (self.row_norm or 1)
        noise = max(measured, _ROUNDING * np.sqrt(self.code.n))

        unit = min(self.tolerance, _MAX_UNIT)
        return self.code.mean_noise_gain(excluded) * float(noise) / unit


def scale_rows(
    code: ReedSolomonCode, rows: ComplexArray, missing: RowIndices, tolerance: float
) -> ReceivedRows | None:
    """Scale the received rows, shape (n, Q), and find the erasures; None if there are too many.

    With p parity checks and k erasures the code locates e errors if 2e + k <= p. With k = p
    errors could not even be detected.
    """
    sizes = np.maximum(np.abs(rows.real).max(axis=1), np.abs(rows.imag).max(axis=1))
    erased = np.union1d(missing, np.flatnonzero(~np.isfinite(sizes)))
    sizes[erased] = 0

    # The largest `max_errors` rows can all be erroneous. The next one is honest, or no larger
    # than an honest one.
    max_errors = (code.parities - len(erased)) // 2
    scale = float(np.sort(sizes)[::-1][max_errors])

    too_large = np.flatnonzero(sizes / _MAX_SIZE > scale)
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
    attempts: Sequence[ReceivedRows], suspects: RowIndices, rng: Generator
) -> CodewordFit | None:
    """Fit a codeword without the erroneous rows; None if these cannot be determined.

    `attempts` are the same rows with increasing tolerances; the first one with a fit is used.
    `suspects` are the rows of the devices that were erroneous in the previous round.
    """
    for received in attempts:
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
    """The closest fit within the tolerance, and its excluded rows that the error locator found."""
    best = None
    best_distance = np.inf
    for excluded, located in _candidates(received, suspects, rng):
        fit = received.fit_without(excluded)
        if fit is None:
            continue
        if best is None or fit.distance < best_distance:
            best = fit, located
            best_distance = fit.distance
            if best_distance <= _CLOSE * received.max_distance:
                break
    return best


def _candidates(
    received: ReceivedRows, suspects: RowIndices, rng: Generator
) -> Iterator[tuple[RowIndices, RowIndices]]:
    """Yield sets of rows to exclude, each with the subset that the error locator found."""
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
    gains = np.maximum(received.code.noise_gains(fit.excluded), 1)
    deviations = received.deviations(fit) / gains
    is_correct = deviations <= _PROJECTION_SLACK * received.max_distance
    is_correct &= ~np.isin(fit.excluded, received.erased)

    order = np.argsort(deviations, kind="stable")
    correct_rows = fit.excluded[order][is_correct[order]]
    for row in correct_rows:
        refit = received.fit_without(np.setdiff1d(fit.excluded, [row]))
        if refit is not None:
            fit = refit
    return fit


def dense_neighborhoods(
    n: int, excluded: RowIndices, located: RowIndices
) -> tuple[RowIndices, RowIndices]:
    """Find the included rows inside clusters of located errors, and the errors around them.

    `located` contains the `excluded` rows that only the error locator found. At most half as many
    included rows are returned.
    """
    # A run of rows has a sum of at least 0 if it has two located errors for each included row.
    scores = np.full(n, -1.0)
    scores[excluded] = 0
    scores[located] = 0.5
    density = _densities(scores)
    density[excluded] = -1
    densest = np.argsort(-density, kind="stable")[: len(located) // 2]
    between = np.sort(densest[density[densest] >= 0])

    # Clusters are separated by the other included rows. Start numbering at a separator, because a
    # cluster may wrap around.
    is_separator = np.ones(n, bool)
    is_separator[excluded] = False
    is_separator[between] = False
    first_separator = int(np.argmax(is_separator))
    rotated = np.roll(np.arange(n), -first_separator)
    clusters = np.empty(n, np.intp)
    clusters[rotated] = np.cumsum(is_separator[rotated])

    around = located[np.isin(clusters[located], clusters[between])]
    return between, around


def _densities(scores: NDArray[np.float64]) -> NDArray[np.float64]:
    """For each row, the largest sum of scores over a cyclic run of rows that contains it."""
    n = len(scores)
    before = np.zeros(n)
    after = np.zeros(n)
    for _ in range(2):  # twice, since the last row is next to the first
        for i in range(n):
            before[i] = max(0.0, before[i - 1] + scores[i - 1])
            after[-1 - i] = max(0.0, after[-i] + scores[-i])
    return before + scores + after


def is_nearly_codeword(
    code: ReedSolomonCode, errors: ComplexArray, excluded: RowIndices, max_excluded: int
) -> bool:
    """Return True if the errors, shape (n, Q), are nearly a codeword outside of a few rows.

    At most `max_excluded` rows are ignored: the `excluded` rows, and rows where `errors` is zero.
    """
    nonzero = np.flatnonzero(errors.any(axis=1))
    max_distance = _FRAMING_DISTANCE * float(np.linalg.norm(errors))

    fit = code.fit(errors, excluded)
    while fit.distance > max_distance:
        if len(excluded) >= max_excluded:
            return False
        # Also ignore the zero row that deviates most from the codeword.
        deviations = fit.deviations(errors)
        deviations[nonzero] = -1
        deviations[excluded] = -1
        excluded = np.union1d(excluded, [np.argmax(deviations)])
        fit = code.fit(errors, excluded)
    return True
