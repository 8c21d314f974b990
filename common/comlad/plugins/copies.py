"""Give each user of a plug-in its own copy, so that no hidden state passes between them.

The components of an experiment are only *templates*. The server and each device call a *live* copy
in the real rounds of one run. Simulations and trials call a copy that has never been used.

A copy is constructed from the template's parameters, just as a separate process would construct
it. Built-in components have no state, and are never copied.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any, cast

from comlad.errors import ConfigError, describe_exception
from comlad.plugins.files import class_seen_by, reference_of, reloaded_class
from comlad.plugins.reuse import ClassPool, is_plugin, state_checksums

_temporary_classes = ClassPool()  # no live copy ever gets one of these classes


def fresh_copy[T](template: T) -> T:
    """Return a component in which every plug-in is new, or `template` if it contains none.

    A plug-in's file is executed again, so that the copy has its own class attributes and globals.
    The modules that the file imports stay shared.

    Raises:
        ConfigError: A plug-in cannot be copied.
    """
    return _copy(template, reloaded_class)


@contextmanager
def temporary_copy[T](template: T) -> Iterator[T]:
    """Like `fresh_copy`, but fast enough for every round. Use the copy only inside the block."""
    if not plugins_in(template):
        yield template
        return

    copy = _copy(template, _temporary_classes.take)
    yield copy
    for plugin in plugins_in(copy):
        _temporary_classes.give_back(type(plugin))


def _copy[T](template: T, copy_class: Callable[[type], type]) -> T:
    if not plugins_in(template):
        return template
    try:
        return cast("T", _rebuilt(template, copy_class))
    except ConfigError:
        raise
    except Exception as error:
        message = (
            f"{type(plugins_in(template)[0]).__name__} cannot be copied "
            f"({describe_exception(error)}); make it a dataclass whose fields are its only "
            "arguments, and create anything else in __post_init__"
        )
        raise ConfigError(message, code="wrong-type") from error


def plugins_in(component: object) -> list[object]:
    """The component if it is a plug-in; otherwise the plug-ins among its fields, at any depth."""
    if isinstance(component, tuple):
        return [plugin for item in component for plugin in plugins_in(item)]
    if is_plugin(component):
        return [component] if is_dataclass(component) or callable(component) else []
    if not is_dataclass(component):
        return []
    return plugins_in(tuple(_arguments(component).values()))


def _rebuilt(value: Any, copy_class: Callable[[type], type], owner: type | None = None) -> Any:
    """Copy a component or one of its parameters. `owner` is the copied class that contains it."""
    if type(value) is tuple:
        return tuple(_rebuilt(item, copy_class, owner) for item in value)
    if isinstance(value, Enum):
        return class_seen_by(owner, type(value))(value.value)
    if not is_dataclass(value):
        return deepcopy(value)
    if not plugins_in(value):
        return value

    if reference_of(value) is None:
        cls = class_seen_by(owner, type(value))  # so that `isinstance` and `==` work in the owner
    else:
        cls = copy_class(type(value))
        owner = cls
    arguments = {
        name: _rebuilt(item, copy_class, owner) for name, item in _arguments(value).items()
    }
    return cls(**arguments)


def _arguments(component: Any) -> dict[str, Any]:
    return {field.name: getattr(component, field.name) for field in fields(component) if field.init}


class PrivateCopy[T]:
    """A copy of a component that a simulation can reuse until a call changes it.

    Attributes:
        component: The copy.

    Raises:
        ConfigError: The component cannot be copied.
    """

    def __init__(self, template: T) -> None:
        self._template = template
        self._classes = ClassPool()
        self._renew()

    def _renew(self) -> None:
        self.component = _copy(self._template, self._classes.take)
        self._plugins = plugins_in(self.component)
        self._initial = self._checksums()

    @property
    def has_changed(self) -> bool:
        """True if the copy may no longer behave like a new one."""
        return self._checksums() != self._initial

    def unused(self) -> T:
        """Return the copy, after replacing it if an earlier call has changed it."""
        if self.has_changed:
            for plugin in self._plugins:
                self._classes.give_back(type(plugin))
            self._renew()
        return self.component

    def _checksums(self) -> list[dict[str, int]]:
        return [state_checksums(plugin) for plugin in self._plugins]


class ComponentCopies:
    """The copies of the components that some owners, such as the devices of a process, call.

    Args:
        is_simulation: Whether every request returns an unused copy, instead of the live one.
    """

    def __init__(self, *, is_simulation: bool = False) -> None:
        self._is_simulation = is_simulation
        # The templates by their `id`, which stays unique only while they exist.
        self._templates: dict[int, object] = {}
        self._with_plugins: set[int] = set()
        self._copies: dict[tuple[str, int, int], PrivateCopy[Any]] = {}

    def is_shared(self, template: object) -> bool:
        """Return True if all owners call the template itself, because it contains no plug-in."""
        template_id = id(template)
        if template_id not in self._templates:
            self._templates[template_id] = template
            if plugins_in(template):
                self._with_plugins.add(template_id)
        return template_id not in self._with_plugins

    def of[T](self, table: str, template: T, owner: int = 0) -> T:
        """Return one owner's copy; see `of_each`."""
        return self.of_each(table, template, [owner])[0]

    def of_each[T](self, table: str, template: T, owners: Sequence[int]) -> list[T]:
        """Return each owner's copy of the component that a table such as "compressor" configures.

        Raises:
            ConfigError: The component cannot be copied.
        """
        if self.is_shared(template):
            return [template] * len(owners)

        components = []
        for owner in owners:
            key = (table, id(template), owner)
            if key not in self._copies:
                self._copies[key] = PrivateCopy(template)
            copy = self._copies[key]
            components.append(copy.unused() if self._is_simulation else copy.component)
        return components

    def owners_with_changes(self) -> set[int]:
        """The owners whose copies may no longer behave like new ones."""
        return {owner for (_, _, owner), copy in self._copies.items() if copy.has_changed}
