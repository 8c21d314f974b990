"""Find the *hidden state* of a plug-in: data that it keeps between calls without comlad's help.

Such data is in the attributes of the object, or in *shared variables*: the attributes of its class,
the globals that its code names, and the default arguments of its functions.
"""

import dis
import pickle
import zlib
from collections.abc import Hashable, Iterator
from contextlib import suppress
from functools import lru_cache
from io import BytesIO
from logging import Logger
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

_OWN_PACKAGES = ("comlad", "comlad_server")
_PICKLE_PROTOCOL = 5  # passes arrays without a copy


class Variable(NamedTuple):
    """A place where a plug-in can keep data."""

    name: str  # as the plug-in's code would write it, such as "self.center"
    module: str | None = None  # the module that holds a shared variable


def is_plugin(component: object) -> bool:
    """Return True unless comlad defines the class of an object."""
    return _is_foreign(type(component))


def state_checksums(plugin: object) -> dict[Variable, int]:
    """A checksum of the current value of each of a plug-in's variables."""
    values = _shared_values(type(plugin))
    for variable, value in values.items():
        if _is_read_only_array(value):  # it may be large, and can only be replaced
            values[variable] = id(value)
    for name, value in _attributes(plugin).items():
        values[Variable(f"self.{name}")] = value
    return {variable: _checksum(value) for variable, value in values.items()}


def may_change_shared_variables(cls: type) -> bool:
    """Return True if a class's code assigns to a shared variable, or can reach a mutable one."""
    if _code_of(cls).assigns_shared:
        return True
    return not all(_is_constant(value) for value in _shared_values(cls).values())


class _Code(NamedTuple):
    """The classes and functions that a plug-in's methods can reach in their own modules."""

    classes: list[type]
    functions: list[FunctionType]
    globals: list[tuple[dict[str, Any], str]]  # each with the namespace that holds it
    assigns_shared: bool


@lru_cache(64)
def _code_of(cls: type) -> _Code:
    classes = [base for base in cls.__mro__ if _is_foreign(base)]
    modules = {base.__module__ for base in classes}
    functions = [function for base in classes for function in _methods(base)]
    global_names = []
    assigns_shared = False

    for function in functions:  # the list grows while it is read
        previous = None
        for instruction in _instructions(function.__code__):
            assigns_shared = assigns_shared or _assigns_shared(instruction, previous)
            previous = instruction
            if instruction.opname not in ("LOAD_GLOBAL", "STORE_GLOBAL"):
                continue

            value: Any = function.__globals__.get(instruction.argval)
            value = getattr(value, "__wrapped__", value)  # `functools.cache` is not state
            if not isinstance(value, type | FunctionType):
                global_names.append((function.__globals__, instruction.argval))
            elif value.__module__ not in modules or value in classes or value in functions:
                continue
            elif isinstance(value, type):
                classes.append(value)
                functions.extend(_methods(value))
            else:
                functions.append(value)
    return _Code(classes, functions, global_names, assigns_shared)


def _assigns_shared(instruction: dis.Instruction, previous: dis.Instruction | None) -> bool:
    """Return True for an assignment to a global, or to an attribute of anything except `self`."""
    if instruction.opname != "STORE_ATTR" or previous is None:
        return instruction.opname == "STORE_GLOBAL"
    # Newer versions of Python load two local variables with one instruction.
    target = previous.argval[-1] if isinstance(previous.argval, tuple) else previous.argval
    return bool(target != "self")


def _methods(cls: type) -> Iterator[FunctionType]:
    """The functions that the body of a class defines, without those that dataclasses generate."""
    for member in vars(cls).values():
        function = member
        for wrapped in ("fget", "func", "__wrapped__"):  # of properties and decorated methods
            function = getattr(function, wrapped, function)
        if not isinstance(function, FunctionType) or function.__code__.co_filename == "<string>":
            continue
        if function.__globals__.get("__name__") == cls.__module__:
            yield function


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):  # a nested function
            yield from _instructions(constant)


def _shared_values(cls: type) -> dict[Variable, object]:
    code = _code_of(cls)
    values: dict[Variable, object] = {}
    for namespace, name in code.globals:
        if name in namespace and not isinstance(namespace[name], ModuleType):
            values[Variable(name, namespace["__name__"])] = namespace[name]
    for owner in code.classes:
        for name, value in vars(owner).items():
            is_method = hasattr(value, "__get__")
            is_internal = name.startswith(("__", "_abc_"))
            if not (is_method or is_internal):
                values[Variable(f"{owner.__name__}.{name}", owner.__module__)] = value
    for function in code.functions:
        defaults = (function.__defaults__, *(function.__kwdefaults__ or {}).values())
        values[Variable(f"an argument of {function.__name__}", function.__module__)] = defaults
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
            enclosed = [cell.cell_contents for cell in value.__closure__ or ()]
            return int, (id(value),), enclosed
        try:
            return value.__reduce_ex__(_PICKLE_PROTOCOL)
        except Exception:  # for example a lock or an open file
            return int, (id(value),)
