"""Convert TOML tables to frozen dataclasses and back.

The dataclass is the schema: its fields define the keys, their types and their defaults. Its
`__post_init__` method checks the values. A dataclass that inherits from `Validated` gets these
checks for all fields whose type declares a range, such as `PositiveInt`.

A field whose type is itself a dataclass is read from a nested table. A nested class can customize
the conversion by defining the methods `from_table(table)` and `to_table()`.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from functools import lru_cache, partial
from inspect import get_annotations
from math import inf, isfinite
from types import MappingProxyType, NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

from comlad.config.checks import ErrorCollector, combined_error, error_context, invalid_value_error
from comlad.config.names import unknown_name_error
from comlad.errors import ConfigError

# The cache matters, because resolving annotations is the slowest part of reading an experiment.
_type_hints = lru_cache(256)(get_type_hints)

# These number types declare a range. `Validated` calls the predicate on a field's value, and puts
# the text in the error message if the predicate is false.
PositiveInt = Annotated[int, lambda x: x >= 1, "must be at least 1"]
PositiveInt32 = Annotated[int, lambda x: 1 <= x < 2**31, "must be from 1 to 2^31 − 1"]
NonNegativeInt = Annotated[int, lambda x: x >= 0, "must be at least 0"]
FiniteFloat = Annotated[float, isfinite, "must be a finite number"]
PositiveFloat = Annotated[float, lambda x: 0 < x < inf, "must be a positive number"]
NonNegativeFloat = Annotated[float, lambda x: 0 <= x < inf, "must be finite and at least 0"]
Probability = Annotated[float, lambda x: 0 <= x <= 1, "must be in [0, 1]"]
Fraction = Annotated[float, lambda x: 0 < x <= 1, "must be in (0, 1]"]
MomentumFactor = Annotated[float, lambda x: 0 <= x < 1, "must be in [0, 1)"]


# The metadata of a field that is not a key, because the program fills it in from other tables.
NOT_A_KEY = MappingProxyType({"is_key": False})


def key_fields(cls: Any) -> list[Field[Any]]:
    """The fields of a dataclass, or of its instance, that are keys of its table."""
    return [field for field in fields(cls) if field.init and field.metadata.get("is_key", True)]


def read_fields[T](
    cls: type[T], table: Mapping[str, object], also: Collection[str] = (), name: str = ""
) -> T:
    """Construct the dataclass `cls` from the keys of `table`.

    Args:
        cls: The schema.
        table: A parsed TOML table.
        also: Keys that the caller reads itself. The error for an unknown key lists them too.
        name: The name of the table in an experiment file. It selects the suggestions for an
            unknown key.

    Raises:
        ConfigError: A key is unknown or missing, or a value has the wrong type or range. It
            lists all such problems.
    """
    hints = _type_hints(cast("type", cls))
    schema = {field.name: field for field in key_fields(cls)}
    collector = ErrorCollector()
    known = [*schema, *also]
    unknown = [key for key in table if key not in schema]
    for key in unknown:
        collector.add(unknown_name_error("key", key, known=known, table=name))

    missing = [key for key, field in schema.items() if _is_required(field) and key not in table]
    if not unknown:  # a misspelled key is one problem, and not two
        for key in missing:
            message = f"{key} is missing; set it to {_describe(hints[key])}"
            collector.add(ConfigError(message, key=key, code="missing"))

    given = [key for key in table if key in schema]
    values = {}
    for key in given:
        with collector:
            values[key] = _convert(key, table[key], hints[key])
    if not collector.errors:
        return cls(**values)

    with collector:
        if missing or len(values) < len(given):
            _check_ranges(cls, values.get)
        else:
            cls(**values)  # its constructor checks more than the ranges
    raise combined_error(collector.errors)


def _is_required(field: Field[Any]) -> bool:
    return field.default is MISSING and field.default_factory is MISSING


def write_fields(value: object) -> dict[str, Any]:
    """Convert a dataclass to a table for `read_fields`, omitting fields that are None."""
    table = {}
    for field in key_fields(value):
        item = getattr(value, field.name)
        if item is not None:
            table[field.name] = _to_toml_value(item)
    return table


def _to_toml_value(item: Any) -> Any:
    if _is_nested(type(item)):
        return item.to_table() if hasattr(item, "to_table") else write_fields(item)
    if isinstance(item, tuple):
        return [_to_toml_value(element) for element in item]
    return item


def _convert(key: str, value: object, hint: Any) -> Any:
    """Convert the TOML value of `key` to the type `hint`.

    A branch that does not return falls through to the type error at the end.

    Raises:
        ConfigError: The value does not have this type.
    """
    origin = get_origin(hint)
    arguments = get_args(hint)
    is_bool = isinstance(value, bool)  # in Python, a bool is also an int

    if origin is UnionType:
        for option in arguments:
            try:
                return _convert(key, value, option)
            except ConfigError as error:
                # Keep an error that is more specific than the general type error at the end.
                if error.code == "renamed" or _reads_nested_table(option, value):
                    raise
    elif origin is Literal:
        if value in arguments:
            return value
    elif origin is tuple:
        if isinstance(value, list | tuple):
            item_hint = arguments[0]
            return tuple(_convert(key, item, item_hint) for item in value)
    elif hint in (float, int) and isinstance(value, int) and not is_bool:
        number = _to_float(key, value)  # also refuses an integer with hundreds of digits
        return number if hint is float else value
    elif not isinstance(hint, type):
        message = f"{key} has the type {hint}, which cannot be read from TOML"
        raise ConfigError(message, key=key, code="wrong-type")
    elif _is_nested(hint) and isinstance(value, Mapping):
        with error_context(key):
            from_table = getattr(hint, "from_table", None)
            return from_table(value) if from_table else read_fields(hint, value)
    elif isinstance(value, hint) and (hint is bool or not is_bool):
        return value
    raise invalid_value_error(key, value, f"must be {_describe(hint)}", code="wrong-type")


def _to_float(key: str, value: int) -> float:
    try:
        return float(value)
    except OverflowError as error:
        raise invalid_value_error(key, value, "must be a number below 10^308") from error


def _reads_nested_table(hint: Any, value: object) -> bool:
    """Return True if `value` is read as a nested table, or as a list of nested tables."""
    if get_origin(hint) is tuple:
        return _is_nested(get_args(hint)[0])
    return isinstance(value, Mapping) and _is_nested(hint)


def _is_nested(hint: Any) -> bool:
    """Return True if values of this type are written as nested tables."""
    return isinstance(hint, type) and (is_dataclass(hint) or hasattr(hint, "from_table"))


def _describe(hint: Any) -> str:
    """Describe a type for an error message, such as "an integer or a string"."""
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin is UnionType:
        options = [option for option in arguments if option is not NoneType]
        if float in options and int in options:  # "a number" includes the integers
            options.remove(int)
        return " or ".join(_describe(option) for option in options)
    if origin is Literal:
        choices = ", ".join(repr(choice) for choice in arguments)
        return f"one of {choices}" if len(arguments) > 1 else choices
    if origin is tuple:
        return f"a list in which each item is {_describe(arguments[0])}"
    if _is_nested(hint):
        return "a table"
    words = {int: "an integer", float: "a number", str: "a string", bool: "true or false"}
    return words.get(hint, str(hint))


class Validated:
    """A base class for dataclasses that checks the fields whose type declares a range.

    A subclass that defines `__post_init__` must call `Validated.__post_init__(self)`. A field whose
    value is None is not checked.
    """

    __slots__ = ()

    def __post_init__(self) -> None:
        _check_ranges(type(self), partial(getattr, self))


def _check_ranges(cls: Any, value_of: Callable[[str], object]) -> None:
    """Raise a ConfigError that lists all fields whose value is outside its declared range."""
    errors = []
    for name, is_valid, requirement in _declared_ranges(cls):
        value = value_of(name)
        if value is not None and not is_valid(value):
            errors.append(invalid_value_error(name, value, requirement))
    if errors:
        raise combined_error(errors)


class _FieldRange(NamedTuple):
    name: str
    is_valid: Callable[[Any], bool]
    requirement: str


@lru_cache(256)
def _declared_ranges(cls: Any) -> list[_FieldRange]:
    """Collect the ranges that a class and its bases declare for their fields.

    If a subclass declares a field again, the range from the base class still applies.
    """
    ranges = []
    for base in reversed(cls.__mro__):
        for name, hint in get_annotations(base).items():
            # The range may be inside a union, such as `PositiveInt | None`.
            for option in (hint, *get_args(hint)):
                # `Annotated` stores its predicate and its text as `__metadata__`.
                match getattr(option, "__metadata__", ()):
                    case (is_valid, requirement) if callable(is_valid):
                        ranges.append(_FieldRange(name, is_valid, requirement))
    return ranges
