"""Map the `kind` of a component in an experiment file to the class that implements it.

A component, such as a compressor or an attack, is a frozen dataclass whose fields are its
parameters. Each family of components has a registry. A kind names a built-in class, a class in a
Python file ("./my_attack.py:Mirror"), or an entry point that an installed package declares:

    [project.entry-points."comlad.aggregators"]
    my-aggregator = "my_package:MyAggregator"
"""

from annotationlib import Format, get_annotations
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from inspect import signature
from types import FunctionType
from typing import TYPE_CHECKING, Any, cast

from comlad.config.checks import error_context, invalid_value_error
from comlad.config.fields import read_fields, write_fields
from comlad.config.names import unknown_name_error
from comlad.errors import ConfigError, brief
from comlad.plugins.files import is_reference, loaded_function, reference_of

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint


_SEE_INTERFACES = 'see "Interfaces" in docs/guides/plugins.md'


class Registry[T]:
    """Maps each kind of one component family to its class.

    Args:
        family: The plural name of the family. The family "aggregators" finds installed plug-ins in
            the entry point group "comlad.aggregators".
        protocol: The interface that every class of the family must implement.
        builtin: Maps each built-in kind to its class.
        table: The table that configures a component (default: the singular of `family`).
        optional: The methods of the protocol that a class may omit, because they have defaults.
    """

    def __init__(
        self,
        family: str,
        protocol: type[Any],
        builtin: Mapping[str, type[T]],
        table: str = "",
        *,
        optional: Collection[str] = (),
    ) -> None:
        self.family = family
        self.table = table or family.removesuffix("s")
        self.group = f"comlad.{family}"
        self.protocol = protocol
        self.builtin = dict(builtin)
        self._optional = optional
        # The classes that `admit` has registered, by kind. Other processes cannot look them up.
        self.admitted: dict[str, type[T]] = {}

    def kinds(self) -> list[str]:
        """The sorted kinds of the built-in classes and of the installed plug-ins."""
        return sorted({*self.builtin, *self._entry_points()})

    def shadowed(self) -> dict[str, str]:
        """Map each plug-in kind that a built-in kind hides to the package that provides it."""
        return {
            kind: entry.module.partition(".")[0]
            for kind, entry in sorted(self._entry_points().items())
            if kind in self.builtin
        }

    def lookup(self, kind: str) -> type[T]:
        """Return the class of a kind.

        Raises:
            ConfigError: The kind is unknown, or its class cannot be loaded or does not implement
                the family's protocol.
        """
        if kind in self.builtin:
            return self.builtin[kind]
        if kind in self.admitted:
            return self.admitted[kind]
        if is_reference(kind):
            return self._class_of(kind, loaded_function(kind, key="kind"))

        entries = self._entry_points()
        if kind not in entries:
            raise unknown_name_error(self.family.removesuffix("s"), kind, [*self.builtin, *entries])
        try:
            component = entries[kind].load()
        except Exception as error:
            message = f"the plug-in {kind!r} in {self.group} cannot be loaded: {error}"
            raise ConfigError(message, key="kind", code="unreadable") from error
        return self._class_of(kind, component)

    def read(self, table: Mapping[str, object], also: Collection[str] = ()) -> T:
        """Construct a component from a table that contains its `kind` and its parameters.

        Args:
            table: A parsed TOML table.
            also: Keys that the caller reads itself. The error for an unknown key lists them too.

        Raises:
            ConfigError: The kind or a parameter is missing, unknown or invalid.
        """
        kind = table.get("kind")
        if not isinstance(kind, str):
            hint = f"choose from {', '.join(self.kinds())}"
            if "kind" not in table:
                raise ConfigError(f"kind is missing; {hint}", key="kind", code="missing")
            raise invalid_value_error("kind", kind, "must be a string", hint, code="wrong-type")

        parameters = {key: value for key, value in table.items() if key != "kind"}
        component = self.lookup(kind)
        with error_context(f"(kind {kind!r})"):
            if kind not in self.builtin:
                _check_fields(component, parameters)
            try:
                return read_fields(component, parameters, also=["kind", *also], name=self.table)
            except ValueError as error:  # a plug-in may raise this instead of ConfigError
                raise ConfigError(str(error)) from error

    def admit(self, component: T) -> None:
        """Register the class of a component as the kind "MODULE.CLASS", unless it has a kind.

        This lets a run use a class that exists only in this process, such as one from a notebook.

        Raises:
            ConfigError: The class is not a dataclass that implements the family's protocol.
        """
        try:
            self.kind_of(component)
        except ConfigError:  # the class has no kind yet
            kind = f"{type(component).__module__}.{type(component).__qualname__}"
            self.admitted[kind] = self._class_of(kind, type(component))

    def with_defaults(self, table: Mapping[str, Any], known: Mapping[str, Any]) -> dict[str, Any]:
        """Return a copy of a component's table, with unset parameters filled in from `known`.

        A parameter is filled in only if the component's class gives it no default other than None.

        Args:
            table: The `kind` and the parameters of a component.
            known: Maps parameter names to values that the rest of the experiment determines.
        """
        kind = table.get("kind")
        if not isinstance(kind, str):
            return dict(table)  # `read` raises the error

        defaults = {}
        for field in fields(self.lookup(kind)):  # type: ignore[arg-type]
            has_default = field.default is not MISSING and field.default is not None
            has_factory = field.default_factory is not MISSING
            if field.name in known and not has_default and not has_factory:
                defaults[field.name] = known[field.name]
        return {**defaults, **table}

    def write(self, component: T) -> dict[str, Any]:
        """Convert a component to a table for `read`, including its defaults."""
        return {"kind": self.kind_of(component), **write_fields(component)}

    def is_builtin(self, component: object) -> bool:
        """Return True unless the component is a plug-in, whose code nobody has reviewed."""
        return type(component) in self.builtin.values()  # a subclass is a plug-in too

    def kind_of(self, component: T) -> str:
        """The kind of a component's class; raises ConfigError if the class is not registered."""
        # Entry points come last, because reading them is slow.
        for kind, known_class in (self.builtin | self.admitted).items():
            if type(component) is known_class:
                return kind
        reference = reference_of(component)
        if reference is not None:
            return reference
        for kind in self._entry_points():
            with suppress(ConfigError):  # an unrelated plug-in may be broken
                if type(component) is self.lookup(kind):
                    return kind
        message = f"{brief(component)} is not registered as one of the {self.family}"
        raise ConfigError(message, key="kind", code="unknown-name")

    def _class_of(self, kind: str, component: object) -> type[T]:
        """Return a custom class; raises ConfigError if it is not a valid component."""
        with error_context(f"kind = {kind!r}:"):
            if not (isinstance(component, type) and is_dataclass(component)):
                message = "it is not a dataclass; write a class with @dataclass(frozen=True)"
                raise ConfigError(f"{message}, and {_SEE_INTERFACES}", code="wrong-type")
            _check_methods(component, self.protocol, self._optional)
            _check_fields(component)
        return cast("type[T]", component)

    def _entry_points(self) -> dict[str, EntryPoint]:
        from importlib.metadata import entry_points  # slow to import, and rarely needed

        return {entry.name: entry for entry in entry_points(group=self.group)}


def _check_fields(component: type[Any], keys: Collection[str] = ()) -> None:
    """Raise ConfigError if a class sets a field, or one of `keys`, in a way that has no effect."""
    attributes = vars(component)
    is_decorated = "__dataclass_fields__" in attributes
    declared = get_annotations(component, format=Format.FORWARDREF) if is_decorated else {}
    slots = attributes.get("__slots__", ())
    for name in [field.name for field in fields(component)] + list(keys):
        is_plain_class_attribute = name in attributes and name not in declared and name not in slots
        if is_plain_class_attribute:
            raise ConfigError(
                f"{name} = {brief(attributes[name])} has no effect; annotate it as "
                f"`{name}: TYPE = …` and decorate the class with @dataclass(frozen=True)",
                code="wrong-type",
            )


def _check_methods(component: type[Any], protocol: type[Any], optional: Collection[str]) -> None:
    """Raise ConfigError unless the class implements the protocol with matching signatures."""
    # The error names the public module: "comlad.problems" for "comlad.problems._interface".
    public_module, _, _ = protocol.__module__.partition("._")
    interface = f"{public_module}.{protocol.__name__}"
    if is_dataclass(protocol) and not issubclass(component, protocol):
        raise ConfigError(f"the class must inherit from {interface}", code="wrong-type")

    members = {field.name for field in fields(component)}
    for base in component.__mro__:
        members.update(vars(base))
    members.difference_update(getattr(component, "__abstractmethods__", ()))

    names = [name for name in vars(protocol) if name == "__call__" or not name.startswith("_")]
    if missing := [name for name in names if name not in members and name not in optional]:
        message = (
            f"the class lacks {', '.join(missing)}, which {interface} requires; {_SEE_INTERFACES}"
        )
        raise ConfigError(message, code="missing")

    for name in names:
        required = vars(protocol)[name]
        defined = getattr(component, name, None)
        if isinstance(required, FunctionType) and isinstance(defined, FunctionType):
            # Annotations may name types that only a type checker imports.
            actual = signature(defined, annotation_format=Format.FORWARDREF)
            expected = signature(required, annotation_format=Format.FORWARDREF)
            try:
                # `bind` raises TypeError if the method cannot take the protocol's arguments.
                actual.bind(*expected.parameters)
            except TypeError as error:
                message = (
                    f"the class defines {name}({', '.join(actual.parameters)}), but {interface} "
                    f"requires {name}({', '.join(expected.parameters)})"
                )
                raise ConfigError(message, code="mismatch") from error
