"""Backdoor triggers: add one to samples, and measure how often a model obeys it.

A trigger is specified in the terms of the data source: pixels, column names and class labels.
A *stamp* is the translation of a trigger to the encoded samples of one objective. The attackers and
the server's evaluation use the same stamp.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from math import prod
from typing import Any, cast

import numpy as np

from comlad.config.checks import error_context, require
from comlad.config.fields import PositiveInt, Validated, write_fields
from comlad.config.names import unknown_name_error
from comlad.errors import ConfigError, join_names
from comlad.problems._interface import Floats, Indices, Objective, PredictingObjective, Vector
from comlad.problems._subsets import SampleObjective, is_channels_last
from comlad.problems.datasets import Encoding

# By default, a trigger sets a table column to this many standard deviations above its mean.
_DEFAULT_STANDARDIZED_VALUE = 4.0


@dataclass(frozen=True, slots=True)
class Trigger(Validated):
    """A pattern in a sample, and the prediction that a backdoored model makes if it is present.

    Args:
        target: The class label to predict (default: the first class).
        patch: For images, the side length of a square trigger in the top left corner (default: a
            seventh of the image's side, but at least 2 pixels).
        pixels: For images, the pixels to use instead of a square, each as row × width + column.
        columns: For tables, the names or positions of the columns to set (default: the first).
        value: For images, the brightness from 0 to 1 (default: 1). For tables, one value or one per
            column, in the data's original units (default: a standardized value of 4).
    """

    target: int | str | None = None
    patch: PositiveInt | None = None
    pixels: tuple[int, ...] | None = None
    columns: tuple[int | str, ...] | None = None
    value: float | tuple[float, ...] | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        for key, value in write_fields(self).items():
            require(value not in ("", []), key, value, "must not be empty")
        if self.value is not None:
            require(bool(np.isfinite(self.value).all()), "value", self.value, "must be finite")
        if self.patch and self.pixels:
            raise ConfigError("patch cannot be combined with pixels", key="patch", code="conflict")

    @staticmethod
    def default_values(objective: Objective) -> dict[str, list[Any]]:
        """For each key, the values that select its default on this objective's samples."""
        encoding = getattr(objective, "encoding", None)
        if encoding is None or not encoding.classes:
            return {}

        target = [encoding.classes[0]]
        if len(encoding.shape) > 1:
            height, width = _pixel_grid(encoding).shape[-2:]
            return {"target": target, "patch": [_default_patch(height, width)], "value": [1.0]}
        return {"target": target, "columns": [[0], encoding.feature_names[:1]]}

    def size(self, objective: Objective) -> int:
        """Count the pixels or columns of the trigger.

        Raises:
            ConfigError: The trigger does not fit the objective's samples.
        """
        return len(self._stamp(objective).values)

    def poisoned(
        self, objective: Objective, fraction: float = 1.0, part: int = 0, parts: int = 1
    ) -> Objective:
        """A copy of the objective in which some samples have the trigger and the target label.

        Args:
            objective: An objective on samples, which is not modified.
            fraction: The fraction of each subset to poison; the samples are evenly spaced.
            part: The index of the part of the trigger that this copy uses. It wraps around if it
                exceeds the number of parts.
            parts: The number of consecutive parts into which the trigger is divided, so that
                several attackers can each use one. At most `size` parts are formed.

        Raises:
            ConfigError: The trigger does not fit the objective's samples.
        """
        stamp = self._stamp(objective)
        assert isinstance(objective, SampleObjective)
        trigger_size = len(stamp.values)
        pieces = np.array_split(np.arange(trigger_size), min(parts, trigger_size))
        piece = pieces[part % len(pieces)]

        # Of the first i samples of a subset, ⌈i × fraction⌉ are poisoned. `ranks` has the position
        # of each sample in its subset.
        ranks = np.concatenate([np.arange(size) for size in objective.sizes])
        is_poisoned = np.ceil((ranks + 1) * fraction) > np.ceil(ranks * fraction)
        rows = np.flatnonzero(is_poisoned)
        features = stamp.apply(objective.features[rows], piece)
        return objective.with_samples(rows, features, stamp.label)

    def success_rate(self, objective: Objective, model: Vector) -> float:
        """The fraction of triggered held-out samples for which the model predicts the target.

        Samples of the target class do not count. The result is NaN if there are no other samples,
        or if the model has no finite class scores.
        """
        stamp = self._stamp(objective)
        assert isinstance(objective, SampleObjective)
        test = objective.held_out
        if not test:
            return np.nan
        is_other_class = test["labels"] != stamp.label
        if not is_other_class.any():
            return np.nan

        triggered = stamp.apply(test["features"][is_other_class])
        outputs = cast("PredictingObjective", objective).outputs(model, triggered)
        if outputs is None or not np.isfinite(outputs).all():
            return np.nan
        return float((outputs.argmax(axis=1) == stamp.target).mean())

    @error_context("trigger")
    def _stamp(self, objective: Any) -> _Stamp:
        """Translate the trigger to the objective's encoded samples."""
        encoding = getattr(objective, "encoding", None)
        if encoding is None or not encoding.classes:
            message = "requires a classification problem"
            raise ConfigError(message, key="trigger", code="conflict")
        added_features = prod(objective.features.shape[1:]) - prod(encoding.shape)
        if added_features not in (0, 1):  # one added feature is a bias
            message = "cannot be added, because the problem's preprocessing changes the features"
            raise ConfigError(message, key="trigger", code="conflict")

        if len(encoding.shape) > 1:
            positions, values = self._image_pattern(encoding)
        else:
            positions, values = self._table_pattern(encoding)

        name = encoding.classes[0] if self.target is None else str(self.target)
        index = encoding.class_indices(np.array([name])).item()
        require(
            index >= 0, "target", self.target, f"must be a class: {join_names(encoding.classes)}"
        )
        return _Stamp(positions, values, target=index, label=objective.label_of(index))

    def _check_keys(self, data: str, allowed: tuple[str, ...]) -> None:
        """Raise ConfigError if a key other than `target` and the `allowed` keys is set.

        `data` names the kind of data for the message, such as "images".
        """
        misplaced = write_fields(self).keys() - {"target", *allowed}
        if misplaced:
            key = min(misplaced)
            message = f"{key} does not apply to {data}; use {' or '.join(allowed[:2])}"
            raise ConfigError(message, key=key, code="mismatch")

    def _image_pattern(self, encoding: Encoding) -> tuple[Indices, Floats]:
        """Return the trigger's positions in a flattened image, and its encoded values.

        Both arrays have the shape (pixels, channels).
        """
        self._check_keys("images", allowed=("patch", "pixels", "value"))
        grid = _pixel_grid(encoding)
        height, width = grid.shape[-2:]
        pixels = self._pixels(height, width)

        value: Any = 1.0 if self.value is None else self.value
        is_valid = not isinstance(value, tuple) and 0 <= value <= 1
        require(is_valid, "value", value, "must be a brightness from 0 to 1")
        # A mean above 1 shows that the scales were computed from pixel values of 0 to 255.
        if encoding.scales and encoding.scales.means.max() > 1:
            value *= 255

        positions_by_pixel = grid.reshape(-1, height * width).T
        positions = positions_by_pixel[list(pixels)]
        return positions, _standardized(encoding, positions, value)

    def _pixels(self, height: int, width: int) -> Sequence[int]:
        """The trigger's pixels in an image of this size, each as row × width + column."""
        image = f"a {height}×{width} image"
        if self.pixels:
            last = height * width - 1
            fits = min(self.pixels) >= 0 and max(self.pixels) <= last
            require(fits, "pixels", self.pixels, f"must be from 0 to {last} in {image}")
            return self.pixels

        side = self.patch or _default_patch(height, width)
        require(side <= min(height, width), "patch", side, f"must fit {image}")
        return [row * width + column for row, column in product(range(side), repeat=2)]

    def _table_pattern(self, encoding: Encoding) -> tuple[Indices, Floats]:
        """Return the trigger's column indices and its encoded values, both (columns, 1)."""
        self._check_keys("tables", allowed=("columns", "value"))
        indices = self._column_indices(encoding.feature_names)
        positions = np.array(indices)[:, None]

        # If `value` is unset, 0 is only a placeholder that the default replaces below.
        raw_values = np.reshape(self.value or 0, (-1, 1))
        fits = len(raw_values) in (1, len(indices))
        require(fits, "value", self.value, "must be one number, or one for each column")
        values = _standardized(encoding, positions, raw_values)
        if self.value is None:
            values.fill(_DEFAULT_STANDARDIZED_VALUE)
            if encoding.scales is not None:  # every raw value of a constant column is encoded as 0
                values[encoding.scales.deviations[positions] == 0] = 0
        return positions, values

    def _column_indices(self, names: tuple[str, ...]) -> list[int]:
        columns = self.columns or (0,)
        indices = []
        for column in columns:
            if not isinstance(column, str):
                requirement = f"must be names, or from 0 to {len(names) - 1}"
                require(0 <= column < len(names), "columns", columns, requirement)
                indices.append(column)
            elif column in names:
                indices.append(names.index(column))
            else:
                raise unknown_name_error("column", column, names, key="columns")
        return indices


def _pixel_grid(encoding: Encoding) -> Indices:
    """The position of each value in a flattened image, shape (…, height, width)."""
    grid = np.arange(prod(encoding.shape)).reshape(encoding.shape)
    return np.moveaxis(grid, 2, 0) if is_channels_last(encoding.shape) else grid


def _default_patch(height: int, width: int) -> int:
    return max(min(height, width) // 7, 2)


def _standardized(encoding: Encoding, positions: Indices, values: Any) -> Floats:
    """Encode raw values of the features at these flat positions."""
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
class _Stamp:
    """A trigger that overwrites features of images or table rows."""

    positions: Indices  # the indices of the trigger's features in a flattened sample
    values: Floats  # the encoded value for each position
    target: int  # the index of the target class
    label: int  # the value in the objective's labels for the target class

    def apply(self, features: Vector, part: Indices | slice = slice(None)) -> Vector:
        """Return copies of the samples with the trigger, or with a part of it."""
        flat = features.reshape(len(features), -1).copy()
        values = self.values[part]
        if flat.dtype == np.uint8:
            values = np.rint(255 * values)
        flat[:, self.positions[part]] = values
        return flat.reshape(features.shape)
