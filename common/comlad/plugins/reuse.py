"""Decide whether a used copy of a plug-in is as good as new, so that it can be reused.

A new copy executes the plug-in's file, which is too slow for every simulated call. A copy is reused
if the checksums of its variables are unchanged. These are the attributes of the object, and its
*shared variables*: the attributes of its class, the globals that its code names, and the default
arguments and closures of its functions.
"""

import pickle
import zlib
from collections.abc import Hashable, Iterator
from contextlib import suppress
from io import BytesIO
from logging import Logger
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from comlad.plugins.files import reloaded_class
from comlad.plugins.live_functions import enclosed_values

_OWN_PACKAGES = ("comlad", "comlad_server")
_PICKLE_PROTOCOL = 5  # passes arrays without a copy


class _Loan(NamedTuple):
    original: type
    checksums: dict[str, int]  # of the copy, before its use


class ClassPool:
    """Lends each copy of a class to one user at a time; safe to use from any thread.

    The pool reuses the copies that have no mutable shared variable, and come back unchanged.
    """

    def __init__(self) -> None:
        self._idle = WeakKeyDictionary[type, list[type]]()  # by the original class
        self._loans = WeakKeyDictionary[type, _Loan]()  # by the copy

    def take(self, original: type) -> type:
        """Return an unchanged copy of a class from a plug-in file."""
        try:
            copy = self._idle[original].pop()
        except LookupError:
            copy = reloaded_class(original)
        if has_only_constants(copy):
            self._loans[copy] = _Loan(original, shared_checksums(copy))
        return copy

    def give_back(self, copy: type) -> None:
        """End the use of a class. The pool keeps it only if it is certainly unchanged."""
        loan = self._loans.pop(copy, None)
        if loan is not None and shared_checksums(copy) == loan.checksums:
            self._idle.setdefault(loan.original, []).append(copy)


def is_plugin(component: object) -> bool:
    """Return True unless comlad defines the class of an object."""
    return _is_foreign(type(component))


def state_checksums(plugin: object) -> dict[str, int]:
    """A checksum of the current value of each of a plug-in's variables."""
    checksums = shared_checksums(type(plugin))
    for name, value in _attributes(plugin).items():
        checksums[f"self.{name}"] = _checksum(value)
    return checksums


def shared_checksums(cls: type) -> dict[str, int]:
    """A checksum of the current value of each shared variable of a plug-in's class."""
    checksums = {}
    for variable, value in _shared_values(cls).items():
        # A read-only array may be large, and can only be replaced.
        checksums[variable] = id(value) if _is_read_only_array(value) else _checksum(value)
    return checksums


def has_only_constants(cls: type) -> bool:
    """Return True if the shared variables of a class can change only by being assigned.

    Only then are the checksums certain to show a change. They cannot see into a generator, for
    example.
    """
    return all(_is_constant(value) for value in _shared_values(cls).values())


class _Code(NamedTuple):
    """The classes and functions that a plug-in's methods can reach in their own modules."""

    classes: list[type]
    functions: list[FunctionType]
    globals: list[tuple[dict[str, Any], str]]  # each with the namespace that holds it


def _code_of(cls: type) -> _Code:
    classes = [base for base in cls.__mro__ if _is_foreign(base)]
    modules = {base.__module__ for base in classes}
    functions = [function for base in classes for function in _methods(base)]
    global_names = []

    for function in functions:  # the list grows while it is read
        for name in _names_in(function.__code__):
            if name not in function.__globals__:
                continue

            value: Any = function.__globals__[name]
            value = getattr(value, "__wrapped__", value)  # `functools.cache` is not state
            if not isinstance(value, type | FunctionType):
                global_names.append((function.__globals__, name))
            elif value.__module__ not in modules or value in classes or value in functions:
                continue
            elif isinstance(value, type):
                classes.append(value)
                functions.extend(_methods(value))
            else:
                functions.append(value)
    return _Code(classes, functions, global_names)


def _methods(cls: type) -> Iterator[FunctionType]:
    """The functions that the body of a class defines, without those that dataclasses generate."""
    for member in vars(cls).values():
        function = member
        for wrapped in ("fget", "func", "__wrapped__"):  # of properties and decorated methods
            function = getattr(function, wrapped, function)
        if not isinstance(function, FunctionType) or function.__code__.co_filename == "<string>":
            continue
        is_annotations = function.__name__ == "__annotate__"  # the compiler generates it
        if function.__globals__.get("__name__") == cls.__module__ and not is_annotations:
            yield function


def _names_in(code: CodeType) -> Iterator[str]:
    """The names of globals and attributes in a function.

    Checking all globals instead would read all data of a notebook in every round.
    """
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):  # a nested function
            yield from _names_in(constant)


def _shared_values(cls: type) -> dict[str, object]:
    code = _code_of(cls)
    values: dict[str, object] = {}
    for namespace, name in code.globals:
        if not isinstance(namespace[name], ModuleType):
            values[f"{namespace['__name__']}:{name}"] = namespace[name]
    for owner in code.classes:
        for name, value in vars(owner).items():
            is_method = hasattr(value, "__get__")
            is_internal = name.startswith(("__", "_abc_"))
            if not (is_method or is_internal):
                values[f"{owner.__module__}:{owner.__name__}.{name}"] = value
    for function in code.functions:
        defaults = (function.__defaults__, *(function.__kwdefaults__ or {}).values())
        if function.__defaults__ or function.__kwdefaults__:
            values[f"{function.__module__}:defaults of {function.__name__}"] = defaults
        if function.__closure__ or vars(function):
            variable = f"{function.__module__}:variables of {function.__qualname__}"
            values[variable] = (*enclosed_values(function), *vars(function).values())
    return values


def _attributes(plugin: object) -> dict[str, object]:
    attributes = dict(getattr(plugin, "__dict__", {}))
    for base in type(plugin).__mro__:
        for name in vars(base).get("__slots__", ()):
            if not name.startswith("__") and hasattr(plugin, name):
                attributes[name] = getattr(plugin, name)
    return attributes


def _is_constant(value: object) -> bool:
    """Return True for a value that cannot hold a history, such as one with a hash of its value."""
    import numpy as np  # `comlad --help` imports this module, and must stay quick

    if isinstance(value, tuple):
        return all(_is_constant(item) for item in value)
    if value is None or isinstance(value, type | slice | Logger | np.ufunc):
        return True
    if _is_read_only_array(value):
        return True
    return isinstance(value, Hashable) and type(value).__hash__ is not object.__hash__


def _is_read_only_array(value: object) -> bool:
    import numpy as np

    return isinstance(value, np.ndarray) and not value.flags.writeable


def _is_foreign(cls: type) -> bool:
    package, _, _ = cls.__module__.partition(".")
    return package not in (*_OWN_PACKAGES, "builtins", "abc", "typing")


def _checksum(value: object) -> int:
    file = BytesIO()
    arrays: list[pickle.PickleBuffer] = []
    with suppress(Exception):  # the part that was written before the error still counts
        _StatePickler(file, _PICKLE_PROTOCOL, buffer_callback=arrays.append).dump(value)

    checksum = zlib.crc32(file.getvalue())
    for array in arrays:
        checksum = zlib.crc32(array.raw(), checksum)
    return checksum


class _StatePickler(pickle.Pickler):
    """Serializes any data for a comparison within this process. The result is never loaded."""

    def persistent_id(self, value: object) -> int | None:
        return id(value) if isinstance(value, type | ModuleType) else None

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, FunctionType):
            return int, (id(value),), list(enclosed_values(value))
        try:
            return value.__reduce_ex__(_PICKLE_PROTOCOL)
        except Exception:  # for example a lock or an open file
            return int, (id(value),)
