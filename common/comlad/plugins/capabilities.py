"""Capabilities: the inputs that a component needs, and the fast paths that it allows.

A class declares them once, in its attribute `capabilities`. The attribute may be a property if the
answer depends on a parameter. Each family of components has its own subclass of `Capabilities`:

    class Midrange:
        capabilities = AggregatorCapabilities(blockwise=True)

    AggregatorCapabilities.of(Midrange()).blockwise  # True

A subclass keeps each capability that its own declaration does not mention, with these limits:

- A `need`, such as an additional input, is always inherited.
- A `shortcut` stands for particular methods. It is lost if a subclass overrides one of them.
- A `promise` is about the whole computation, so it is never inherited.

No fast path can therefore bypass the code of a subclass, unless that subclass declares it again.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from difflib import get_close_matches
from functools import lru_cache
from inspect import get_annotations
from types import FunctionType
from typing import Any, NamedTuple, Self, cast

from comlad.errors import ConfigError, brief

_ATTRIBUTE = "capabilities"
# The caches have a limit, because copies of a plug-in may have their own classes.
_CACHED_CLASSES = 256
# The value of a capability that a declaration does not mention.
_UNDECLARED: Any = None


class _Rule(NamedTuple):
    """The conditions under which a capability is valid and is inherited."""

    requires: tuple[str, ...] = ()  # the members that the class must have
    bypasses: tuple[str, ...] = ()  # the methods for which the capability vouches
    lost_with: tuple[str, ...] = ()  # a subclass that overrides one of these does not inherit it
    is_inherited: bool = True


def need(*, requires: Sequence[str] = ()) -> Any:
    """Define a capability that every subclass inherits; the class must have `requires`."""
    return _capability(_Rule(requires=tuple(requires)))


def shortcut(*, bypasses: Sequence[str], requires: Sequence[str] = ()) -> Any:
    """Define a capability that a subclass loses if it overrides one of the named members.

    Args:
        bypasses: The methods that a caller may skip, or whose behavior it may assume.
        requires: The members that the caller uses instead.
    """
    lost_with = (*bypasses, *requires)
    return _capability(_Rule(tuple(requires), tuple(bypasses), lost_with))


def promise(*, bypasses: Sequence[str] = (), requires: Sequence[str] = ()) -> Any:
    """Define a capability that no subclass inherits. The arguments are those of `shortcut`."""
    return _capability(_Rule(tuple(requires), tuple(bypasses), is_inherited=False))


def _capability(rule: _Rule) -> Any:
    return field(default=_UNDECLARED, metadata={"rule": rule})


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    """The base class of declarations. Each field is a `need`, a `shortcut` or a `promise`."""

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if value is not _UNDECLARED and not isinstance(value, bool):
                message = f"the capability {name} must be True or False, but is {brief(value)}"
                raise ConfigError(message, code="wrong-type")

    @classmethod
    def of(cls, component: object) -> Self:
        """Return the capabilities that hold for a component; all others are False.

        Raises:
            ConfigError: The declaration is misplaced, belongs to a different family, or names a
                capability whose method the class lacks.
        """
        family: Any = cls
        component_class: Any = type(component)
        constant = _constant_capabilities(family, component_class)
        if constant is not None:
            return cast("Self", constant)

        values = []
        for owner, declared in _declarations(family, component_class):
            value = declared.__get__(component) if isinstance(declared, property) else declared
            _check_family(family, owner, value)
            values.append(value)
        return cast("Self", _resolved(family, component_class, tuple(values)))

    @classmethod
    def check(cls, component: object) -> None:
        """Raise ConfigError if a declaration is invalid, or is set on the instance."""
        cls.of(component)

        needs = {each.name for each in fields(cls) if each.name.startswith("uses_")}
        own_names = getattr(component, "__dict__", {})
        misplaced = [name for name in own_names if name == _ATTRIBUTE or name in needs]
        if misplaced:
            raise ConfigError(
                f"{type(component).__name__} sets {misplaced[0]} on the instance, without effect; "
                f"give the class a property `{_ATTRIBUTE}` that returns {cls.__name__}(…)",
                code="invalid-value",
            )


def overrides_without(component_class: type, method: str, other: str) -> bool:
    """Return True if a subclass overrides `method` but inherits the related method `other`."""
    is_overridden = False
    for base in component_class.__mro__:
        if other in vars(base):
            return is_overridden
        if method in vars(base):
            is_overridden = True
    return False


@lru_cache(_CACHED_CLASSES)  # the server reads the capabilities of the compressor for every reply
def _constant_capabilities(family: Any, component_class: Any) -> Capabilities | None:
    """The capabilities of all instances of a class; None if a property computes some of them."""
    values = []
    for owner, declared in _declarations(family, component_class):
        if isinstance(declared, property):
            return None
        _check_family(family, owner, declared)
        values.append(declared)
    return _resolved(family, component_class, tuple(values))


@lru_cache(_CACHED_CLASSES)
def _declarations(family: type[Capabilities], component_class: type) -> list[tuple[type, object]]:
    """The (owner, declaration) pairs of a class and its bases, most derived class first."""
    declarations = []
    for base in component_class.__mro__:
        _check_placement(family, base)
        if _ATTRIBUTE in vars(base):
            declarations.append((base, vars(base)[_ATTRIBUTE]))
    return declarations


@lru_cache(_CACHED_CLASSES)
def _resolved(family: Any, component_class: Any, values: tuple[object, ...]) -> Capabilities:
    """Combine the values of the `_declarations` of a class by the rules of inheritance."""
    owners = [owner for owner, _ in _declarations(family, component_class)]
    resolved = {}
    for capability in fields(family):
        name = capability.name
        rule = capability.metadata["rule"]
        resolved[name] = False
        for owner, value in zip(owners, values, strict=True):
            is_declared = vars(value)[name]
            if is_declared is _UNDECLARED:
                continue
            if is_declared and _is_inherited(rule, owner, component_class):
                _check_members(name, rule, component_class)
                resolved[name] = True
            break
    return cast("Capabilities", family(**resolved))


def _is_inherited(rule: _Rule, owner: type, component_class: type) -> bool:
    """Return True if a capability that the class `owner` declares holds for `component_class`."""
    if not rule.is_inherited:
        return owner is component_class
    subclasses = component_class.__mro__[: component_class.__mro__.index(owner)]
    return not any(name in vars(subclass) for subclass in subclasses for name in rule.lost_with)


def _check_members(name: str, rule: _Rule, component_class: type) -> None:
    """Raise ConfigError unless a class has up-to-date versions of the members of a capability."""
    members: set[str] = set()
    for base in component_class.__mro__:
        members.update(vars(base), get_annotations(base))

    declares = f"{component_class.__name__} declares {name}=True"
    for member in rule.requires:
        if member not in members:
            message = f"{declares}, but lacks {member}; define it, or remove {name}"
            raise ConfigError(message, code="missing")
        for method in rule.bypasses:
            if overrides_without(component_class, method, member):
                problem = f"{declares}, but its inherited {member} would bypass its own {method}"
                raise ConfigError(f"{problem}; override both, or remove {name}", code="missing")


def _check_family(family: type[Capabilities], owner: type, declared: object) -> None:
    if not isinstance(declared, family):
        raise ConfigError(
            f"{owner.__name__}.{_ATTRIBUTE} has the type {type(declared).__name__}; write "
            f"`{_ATTRIBUTE} = {family.__name__}(…)` in the class, without a type annotation",
            code="wrong-type",
        )


def _check_placement(family: type[Capabilities], owner: type) -> None:
    """Raise ConfigError if a class has a declaration that would be ignored."""
    names = {capability.name for capability in fields(family)}
    parameters = vars(owner).get("__dataclass_fields__", {})
    for name, value in vars(owner).items():
        # A parameter or a method may have a common word, such as "sparse", as its name.
        is_unrelated = name in parameters or isinstance(value, FunctionType)
        if name in names and (name.startswith("uses_") or not is_unrelated):
            raise ConfigError(
                f"{owner.__name__}.{name} has no effect; declare it as "
                f"`{_ATTRIBUTE} = {family.__name__}({name}=True)`",
                code="invalid-value",
            )
        is_similar = isinstance(value, property) and _resembles_attribute(name)
        if name != _ATTRIBUTE and (is_similar or isinstance(value, Capabilities)):
            message = f"{owner.__name__}.{name} has no effect; rename it to {_ATTRIBUTE}"
            raise ConfigError(message, code="invalid-value")


def _resembles_attribute(name: str) -> bool:
    return bool(get_close_matches(name, [_ATTRIBUTE], cutoff=0.8))
