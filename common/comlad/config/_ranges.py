"""Number types with a valid range, for the fields of a dataclass that inherits `Validated`."""

from functools import cache
from inspect import get_annotations
from math import inf, isfinite
from typing import Annotated, Any, cast, get_args

from comlad.config._checks import require

PositiveInt = Annotated[int, lambda x: x >= 1, "must be at least 1"]
PositiveInt32 = Annotated[int, lambda x: 1 <= x < 2**31, "must be from 1 to 2^31 − 1"]
NonNegativeInt = Annotated[int, lambda x: x >= 0, "must be at least 0"]
FiniteFloat = Annotated[float, isfinite, "must be a finite number"]
PositiveFloat = Annotated[float, lambda x: 0 < x < inf, "must be a positive number"]
NonNegativeFloat = Annotated[float, lambda x: 0 <= x < inf, "must be finite and at least 0"]
Probability = Annotated[float, lambda x: 0 <= x <= 1, "must be in [0, 1]"]
Fraction = Annotated[float, lambda x: 0 < x <= 1, "must be in (0, 1]"]
Decay = Annotated[float, lambda x: 0 <= x < 1, "must be in [0, 1)"]


class Validated:
    """Checks the ranges of the fields. The `__post_init__` of a subclass must call this one."""

    __slots__ = ()

    def __post_init__(self) -> None:
        for name, is_valid, requirement in _ranges(cast("Any", type(self))):
            if (value := getattr(self, name)) is not None:
                require(is_valid(value), name, value, requirement)


@cache
def _ranges(cls: Any) -> list[tuple[Any, ...]]:
    """Each field's name, predicate and requirement; a redeclared field keeps its range."""
    return [
        (name, *metadata)
        for base in reversed(cls.__mro__)
        for name, hint in get_annotations(base).items()
        for option in (hint, *get_args(hint))
        if len(metadata := [*getattr(option, "__metadata__", ())]) == 2 and callable(metadata[0])
    ]
