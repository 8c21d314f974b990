"""The entries of [problem] columns, each of which turns one column of a table into a number.

    "age"         the number in the column age
    "age or 40"   the same, but 40 where the value is missing
    "plan=basic"  1 where the column plan has the text "basic", otherwise 0

If "age=unknown" is also an entry, "age or 40" treats that text as a missing value.

The entries are also the model's feature names, so a prediction reads a raw table in the same way.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from comlad.errors import join_names
from comlad.problems.datasets._encoding import normalized_label
from comlad.problems.datasets._samples import MISSING_VALUES, is_number

_BOOLEANS = {"true": 1.0, "false": 0.0}


@dataclass(frozen=True, slots=True)
class InputFeature:
    """One input of a model.

    Attributes:
        column: The name of the column in the table.
        category: If it is set, the feature indicates whether a cell has this value.
        fill: The number that replaces a missing value; None if no value may be missing.
    """

    column: str
    category: str | None = None
    fill: float | None = None

    @classmethod
    def parse(cls, name: str, header: Collection[str]) -> "InputFeature | None":
        """Interpret an entry for a table with this header; None if the table lacks its column."""
        if name in header:
            return cls(name)

        column, separator, fill = name.rpartition(" or ")
        if separator and column in header and is_number(fill):
            return cls(column, fill=float(fill))

        # Both the column's name and the category may contain an equals sign.
        columns = [column for column in header if name.startswith(f"{column}=")]
        if not columns:
            return None
        column = max(columns, key=len)
        return cls(column, category=_category_of(name.removeprefix(f"{column}=")))

    @property
    def name(self) -> str:
        """The entry that describes this feature."""
        if self.category is not None:
            return f"{self.column}={self.category}"
        if self.fill is not None:
            return f"{self.column} or {self.fill:.10g}"
        return self.column

    @property
    def is_plain(self) -> bool:
        return self.category is None and self.fill is None

    def value(self, cell: str) -> float | None:
        """The number for the stripped text of a cell; None if the text is not valid here."""
        if self.category is not None:
            return float(_category_of(cell) == self.category)
        if cell in MISSING_VALUES and self.fill is not None:
            return self.fill
        if is_number(cell):
            return float(cell)
        return _BOOLEANS.get(cell.lower())


def describe_unlisted(features: Sequence[InputFeature], column: str, cells: Iterable[str]) -> str:
    """Describe the values of a categorical column that no feature indicates; "" if none exist."""
    listed = {feature.category for feature in features if feature.column == column}
    if None in listed:  # the column is also read as a number
        return ""

    found = {_category_of(cell) for cell in cells if cell not in MISSING_VALUES}
    unlisted = [repr(category) for category in sorted(found - listed)]
    if not unlisted:
        return ""
    return f"ignoring {join_names(unlisted)} in column {column!r}, which the model has no input for"


def _category_of(cell: str) -> str:
    """Spell a category in the same way, whether it comes from a file or from pandas."""
    if cell in MISSING_VALUES:
        return "None"  # pandas reads the category None as a missing value
    return normalized_label(cell.removesuffix(" 00:00:00"))  # pandas adds a time to a date
