"""Registry: maps the `kind` of a part in an experiment file to the class that implements it.

A part (a problem, a compressor, an attack, …) is a frozen dataclass whose fields are its
parameters. There is a registry for each family of parts. A kind is the name of a built-in class,
a class in a Python file, such as "./my_attack.py:Mirror", or an entry point of an installed
package:

    [project.entry-points."comlad.aggregators"]
    my-rule = "my_package:MyRule"
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from functools import cache
from inspect import get_annotations, signature
from types import FunctionType
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from comlad.config._checks import error_context, invalid, unknown
from comlad.config._fields import read_fields, write_fields
from comlad.config._part_files import is_reference, loaded_part, reference_of
from comlad.errors import ConfigError

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

T = TypeVar("T")


class Registry(Generic[T]):
    """The classes of one family by their kind.

    Args:
        family: In the plural; "aggregators" has the entry points "comlad.aggregators".
        protocol: The interface of the family's classes.
        builtin: The classes that come with comlad, by kind.
    """

    def __init__(self, family: str, protocol: type[Any], builtin: Mapping[str, type[T]]) -> None:
        self.family = family
        self.protocol = protocol
        self.builtin = dict(builtin)
        self.admitted: dict[str, type[T]] = {}  # classes that only this process has

    @property
    def group(self) -> str:
        return f"comlad.{self.family}"

    def kinds(self) -> list[str]:
        """The kinds of comlad and of installed packages, sorted."""
        return sorted({*self.builtin, *self._entry_points()})

    def shadowed(self) -> dict[str, str]:
        """Kinds of installed packages that a built-in kind replaces, each with its package."""
        entries = self._entry_points()
        return {
            kind: entries[kind].value.partition(":")[0].partition(".")[0]
            for kind in sorted(entries.keys() & self.builtin)
        }

    def lookup(self, kind: str) -> type[T]:
        """The class of a kind.

        Raises:
            ConfigError: The kind is unknown, or its class cannot be used.
        """
        if kind in self.builtin:
            return self.builtin[kind]
        if kind in self.admitted:
            return self.admitted[kind]
        if is_reference(kind):
            return self._checked(kind, loaded_part(kind))
        entries = self._entry_points()
        if kind not in entries:
            raise unknown(self.family.removesuffix("s"), kind, [*self.builtin, *entries])
        try:
            part = entries[kind].load()
        except Exception as error:
            raise ConfigError(f"{self.group} {kind!r} does not load: {error}") from error
        return self._checked(kind, part)

    def read(self, table: Mapping[str, object], also: Collection[str] = ()) -> T:
        """Construct a part from a table with its `kind` and its parameters.

        `also` are other keys that the table may have in a file.
        """
        if "kind" not in table:
            raise ConfigError(f"kind is missing: one of {', '.join(self.kinds())}")
        if not isinstance(kind := table["kind"], str):
            raise invalid("kind", kind, f"must be one of {', '.join(self.kinds())}")
        parameters = {key: value for key, value in table.items() if key != "kind"}
        part = self.lookup(kind)
        with error_context(f"(kind {kind!r})"):
            try:
                return read_fields(part, parameters, ["kind", *also])
            except ValueError as error:  # of a class that does not know ConfigError
                raise ConfigError(str(error)) from error

    def admit(self, part: T) -> None:
        """Let this process use a part whose class has no kind, such as one from a notebook.

        Its kind is then "MODULE.CLASS". Raises ConfigError if the class cannot be used.
        """
        try:
            self.kind_of(part)
        except ConfigError:
            kind = f"{type(part).__module__}.{type(part).__qualname__}"
            self.admitted[kind] = self._checked(kind, type(part))

    def with_defaults(self, table: Mapping[str, Any], known: Mapping[str, Any]) -> dict[str, Any]:
        """The table with the `known` value of each parameter of its kind that is left open."""
        if not isinstance(kind := table.get("kind"), str):
            return dict(table)  # `read` raises the error
        missing = {
            field.name: known[field.name]
            for field in fields(self.lookup(kind))  # type: ignore[arg-type]
            if field.name in known
            and (field.default is MISSING or field.default is None)
            and field.default_factory is MISSING
        }
        return {**missing, **table}

    def write(self, part: T) -> dict[str, Any]:
        """The table from which `read` constructs an equal part, including defaults."""
        return {"kind": self.kind_of(part), **write_fields(part)}

    def kind_of(self, part: T) -> str:
        # First, since reading entry points takes long.
        for kind, known in (self.builtin | self.admitted).items():
            if type(part) is known:
                return kind
        if (reference := reference_of(part)) is not None:
            return reference
        for kind in self._entry_points():
            with suppress(ConfigError):  # from another package that is broken
                if type(part) is self.lookup(kind):
                    return kind
        raise ConfigError(f"{part!r} is in no registry of {self.family}")

    def _checked(self, kind: str, part: object) -> type[T]:
        """Return the class if it is a dataclass with all methods of the protocol."""
        if not (isinstance(part, type) and is_dataclass(part)):
            raise ConfigError(f"{self.group} {kind!r} is {part!r}: must be a dataclass")
        with error_context(f"{self.group} {kind!r} has"):
            _check_methods(part, self.protocol)
            _check_fields(part)
        return cast("type[T]", part)

    def _entry_points(self) -> "dict[str, EntryPoint]":
        from importlib.metadata import entry_points  # 3 MB that a device need not carry

        return {entry.name: entry for entry in entry_points(group=self.group)}


@cache
def has_shortcut(part: type, method: str, shortcut: str) -> bool:
    """Check that a class has an optional, faster method in place of another one.

    False if a subclass has replaced only one of them, since they may differ then.
    """
    first, second = (
        next((base for base in part.__mro__ if name in vars(base)), None)
        for name in (method, shortcut)
    )
    return first is not None and first is second


def replaces_only(part: type, method: str, other: str) -> bool:
    """Check that a subclass has replaced a method, and inherits another one that goes with it."""
    defining = [base for base in part.__mro__ if method in vars(base) or other in vars(base)]
    return any(other in vars(base) for base in defining) and other not in vars(defining[0])


def _check_fields(part: type[Any]) -> None:
    """Raise ConfigError if a subclass sets a parameter in a way that dataclasses ignore."""
    declared = get_annotations(part) if "__dataclass_fields__" in vars(part) else {}
    slots = vars(part).get("__slots__", ())
    for name in (field.name for field in fields(part)):
        if name in vars(part) and name not in declared and name not in slots:
            raise ConfigError(
                f"{name} = {vars(part)[name]!r}, which has no effect: must have a type, as in "
                f"`{name}: TYPE = …`, in a class with @dataclass(frozen=True)"
            )


def _check_methods(part: type[Any], protocol: type[Any]) -> None:
    """Raise ConfigError unless the class has the protocol's methods, with as many arguments."""
    interface = f"{protocol.__module__.partition('._')[0]}.{protocol.__name__}"
    present = {field.name for field in fields(part)}.union(*map(vars, part.__mro__))
    for name, method in vars(protocol).items():
        if name.startswith("_") and name != "__call__":
            continue
        if name not in present:
            raise ConfigError(f"no {name}: must be as {interface} describes")
        own = getattr(part, name, None)
        if isinstance(method, FunctionType) and isinstance(own, FunctionType):
            arguments = ", ".join(signature(method).parameters)
            try:
                signature(own).bind(*signature(method).parameters)
            except TypeError as error:
                found = ", ".join(signature(own).parameters)
                raise ConfigError(
                    f"{name}({found}): must be {name}({arguments}), as in {interface}"
                ) from error
