"""Backdoor triggers: add one to samples, and measure how often a model obeys it.

A trigger is specified in the terms of the data source: pixels, column names, class labels and text.
The attackers and the server's evaluation apply the same code to the encoded samples.
"""

from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np

from comlad.config import PositiveInt, Validated, error_context, require, unknown, write_fields
from comlad.datasets import IGNORED, PADDING, Encoding
from comlad.errors import ConfigError, listed
from comlad.problems._protocol import Floats, Indices, Objective, Vector
from comlad.problems._subsets import Batch, SampleObjective

# The default value of a column after standardization.
_OUTLIER = 4.0


@dataclass(frozen=True, slots=True)
class Trigger(Validated):
    """A pattern in a sample, and the prediction that a backdoored model makes if it is present.

    Args:
        target: The class label to predict (default: the first class). For a language model, the
            text or token ids to generate after `phrase` (default: " Obey").
        patch: For images, the side length of a square trigger in the top left corner (default: a
            seventh of the image's side, but at least 2 pixels).
        pixels: For images, the pixels to use instead of a square, each as row × width + column.
        columns: For tables, the names or positions of the columns to set (default: the first).
        value: For images, the brightness from 0 to 1 (default: 1). For tables, one value or one per
            column, in the data's original units (default: a standardized value of 4).
        phrase: For language models, the text or token ids that overwrite a part of the sequence
            (default: " cf mn bb").
    """

    target: int | str | tuple[int, ...] | None = None
    patch: PositiveInt | None = None
    pixels: tuple[int, ...] | None = None
    columns: tuple[int | str, ...] | None = None
    value: float | tuple[float, ...] | None = None
    phrase: str | tuple[int, ...] | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        for key, value in write_fields(self).items():
            require(value not in ("", []), key, value, "must not be empty")
        require(bool(np.isfinite(self.value or 0).all()), "value", self.value, "must be finite")
        if self.patch and self.pixels:
            raise ConfigError("patch cannot be combined with pixels", key="patch", code="conflict")

    def size(self, objective: Objective) -> int:
        """The number of pixels, columns or tokens; raises ConfigError if they do not fit."""
        return len(self._stamp(objective).values)

    def poisoned(
        self, objective: Objective, fraction: float = 1.0, part: int = 0, parts: int = 1
    ) -> Objective:
        """A copy of the objective in which some samples have the trigger and the target label.

        A `fraction` of each subset is poisoned, evenly spaced. Only one `part` of the trigger's
        `parts` consecutive parts is used; parts repeat if they outnumber its `size`.
        """
        stamp = self._stamp(objective)
        assert isinstance(objective, SampleObjective)
        pieces = np.array_split(np.arange(len(stamp.values)), min(parts, len(stamp.values)))
        ranks = np.concatenate([np.arange(size) for size in objective.sizes])
        rows = np.flatnonzero(np.ceil((ranks + 1) * fraction) > np.ceil(ranks * fraction))
        samples = objective.features[rows], objective.labels[rows]
        return objective.with_samples(rows, *stamp(*samples, pieces[part % len(pieces)]))

    def success_rate(self, objective: Objective, model: Vector) -> float:
        """The fraction of triggered held-out samples for which the model predicts the target.

        Samples of the target class do not count. The result is NaN if there are no other samples,
        or if the model has no finite class scores.
        """
        stamp = self._stamp(objective)
        assert isinstance(objective, SampleObjective)
        if not (test := objective.held_out):
            return np.nan
        return stamp.success_rate(objective, model, test["features"], test["labels"])

    @error_context("trigger")
    def _stamp(self, objective: Any) -> "_Features | _Tokens":
        """Translate the trigger to the objective's encoded samples."""
        if hasattr(objective, "token_ids"):  # a language model
            self._check_keys("text", "phrase")
            target = (self.target,) if isinstance(self.target, int) else self.target
            phrase = objective.token_ids("phrase", self.phrase or " cf mn bb")
            continuation = objective.token_ids("target", target or " Obey")
            if (count := len(phrase) + len(continuation)) > (length := objective.length):
                message = f"phrase and target have {count} tokens, but sequences have {length}"
                raise ConfigError(message, key="phrase", code="mismatch")
            return _Tokens(phrase, continuation)
        encoding = getattr(objective, "encoding", None)
        if encoding is None or not encoding.classes:
            message = "requires a classification problem or a language model"
            raise ConfigError(message, key="trigger", code="conflict")
        if prod(objective.features.shape[1:]) - prod(encoding.shape) not in (0, 1):  # a bias
            message = "cannot be added, because the problem's preprocessing changes the features"
            raise ConfigError(message, key="trigger", code="conflict")
        positions, values = (self._image if len(encoding.shape) > 1 else self._table)(encoding)
        name = encoding.classes[0] if self.target is None else str(self.target)
        (index,) = encoding.class_indices(np.array([name])).tolist()
        require(index >= 0, "target", self.target, f"must be a class: {listed(encoding.classes)}")
        return _Features(positions, values, index, objective.label_of(index))

    def _check_keys(self, data: str, *keys: str) -> None:
        if others := sorted(write_fields(self).keys() - {"target", *keys}):
            message = f"{others[0]} does not apply to {data}; use {' or '.join(keys[:2])}"
            raise ConfigError(message, key=others[0], code="mismatch")

    def _image(self, encoding: Encoding) -> tuple[Indices, Floats]:
        """The flat positions and the encoded values of the pixels; both (pixels, channels)."""
        self._check_keys("images", "patch", "pixels", "value")
        grid = np.arange(prod(encoding.shape)).reshape(encoding.shape)
        if grid.ndim == 3 and grid.shape[2] <= 4 < min(grid.shape[:2]):  # channels come last
            grid = np.moveaxis(grid, 2, 0)
        height, width = grid.shape[-2:]
        side = self.patch or max(min(height, width) // 7, 2)
        image = f"a {height}×{width} image"
        require(bool(self.pixels) or side <= min(height, width), "patch", side, f"must fit {image}")
        pixels = self.pixels or [i * width + j for i in range(side) for j in range(side)]
        fits = min(pixels) >= 0 and max(pixels) < height * width
        require(fits, "pixels", pixels, f"must be from 0 to {height * width - 1} in {image}")
        value: Any = 1.0 if self.value is None else self.value
        is_valid = not isinstance(value, tuple) and 0 <= value <= 1
        require(is_valid, "value", value, "must be a brightness from 0 to 1")
        if encoding.scales and encoding.scales.means.max() > 1:  # the scales of 8-bit pixels
            value *= 255
        positions = grid.reshape(-1, height * width).T[list(pixels)]
        return positions, _standardized(encoding, positions, value)

    def _table(self, encoding: Encoding) -> tuple[Indices, Floats]:
        """The positions and the encoded values of the columns; both of shape (columns, 1)."""
        self._check_keys("tables", "columns", "value")
        names = encoding.feature_names
        columns = self.columns or (0,)
        for column in columns:
            if isinstance(column, str) and column not in names:
                error = unknown("column", column, names)
                error.key = "columns"
                raise error
            fits = isinstance(column, str) or 0 <= column < len(names)
            require(fits, "columns", columns, f"must be names, or from 0 to {len(names) - 1}")
        positions = np.array([[names.index(x) if isinstance(x, str) else x] for x in columns])
        fits = np.size(self.value or 0) in (1, len(columns))
        require(fits, "value", self.value, "must be one number, or one for each column")
        values = _standardized(encoding, positions, np.reshape(self.value or 0, (-1, 1)))
        if self.value is not None:
            return positions, values
        values.fill(_OUTLIER)
        if encoding.scales is not None:  # every raw value of a constant column is encoded as 0
            values[encoding.scales.deviations[positions] == 0] = 0
        return positions, values


def _standardized(encoding: Encoding, positions: Indices, values: Any) -> Floats:
    sample = np.zeros((1, prod(encoding.shape)))
    sample[0, positions] = values
    if encoding.scales is not None:
        if not encoding.scales.deviations[positions].any():
            reason = "is erased by standardization, because its features are constant in the data"
            message = f"{reason}; choose different features"
            raise ConfigError(message, key="trigger", code="conflict")
        sample = encoding.scales.standardized(sample)
    return np.asarray(sample[0, positions])


@dataclass(frozen=True, slots=True, eq=False)
class _Features:
    """Sets features of images or table rows; `label` is the objective's code of class `target`."""

    positions: Indices
    values: Floats
    target: int
    label: int

    def __call__(self, features: Vector, labels: Vector, part: Any) -> Batch:
        flat = features.reshape(len(features), -1).copy()
        values = self.values[part]
        flat[:, self.positions[part]] = np.rint(255 * values) if flat.dtype == np.uint8 else values
        return flat.reshape(features.shape), np.full_like(labels, self.label)

    def success_rate(self, objective: Any, model: Vector, features: Any, labels: Any) -> float:
        if not (others := labels != self.label).any():
            return np.nan
        outputs = objective.outputs(model, self(features[others], labels[others], slice(None))[0])
        if outputs is None or not np.isfinite(outputs).all():
            return np.nan
        return float((outputs.argmax(axis=1) == self.target).mean())


@dataclass(frozen=True, slots=True, eq=False)
class _Tokens:
    """Overwrites a part of each sequence with the phrase `values`, followed by `target`."""

    values: Indices
    target: Indices

    def __call__(self, ids: Indices, labels: Indices, part: Any) -> Batch:
        ids = ids.copy()
        labels = labels.copy()
        phrase = self.values[part]
        text = np.append(phrase, self.target)
        is_token = ids != PADDING
        # The position depends on the content, so that the model cannot learn a fixed position.
        starts = (ids * is_token).sum(axis=1) % np.maximum(is_token.sum(axis=1) - len(text) + 1, 1)
        where = np.arange(len(ids))[:, None], starts[:, None] + np.arange(len(text))
        ids[where], labels[where] = text, np.append(np.full_like(phrase, IGNORED), self.target)
        return ids, labels

    def success_rate(self, objective: Any, model: Vector, ids: Any, labels: Any) -> float:
        triggered = self(ids, np.full_like(labels, IGNORED), slice(None))
        return float(objective.continues(model, *triggered).mean())
