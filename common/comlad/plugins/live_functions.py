"""Reference a *live* function: a Python object without a file, such as a notebook's lambda.

Its reference has the form "<python-DIGEST>:NAME", and is valid only in the process that has
registered it. The function itself is never saved or sent. The digest covers its code and the values
that it uses, so an edited function has a different reference and cannot resume an earlier run.
"""

import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dis import get_instructions
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from types import CodeType, FunctionType, GetSetDescriptorType, ModuleType
from typing import Any, NamedTuple

from comlad.errors import ConfigError

_DIGITS = 12
_REFERENCE = re.compile(rf"<python-[0-9a-f]{{{_DIGITS}}}>:\w+")
# Python keeps these caches, positions and annotations in a class. They do not affect its behavior.
_IGNORED_ATTRIBUTES = (
    "_abc_impl",
    "__slotnames__",
    "__firstlineno__",
    "__classdictcell__",
    "__annotate_func__",
    "__annotations_cache__",
)


class _LiveFunction(NamedTuple):
    function: Callable[..., Any]
    definition: object
    digest: str  # of the definition at the time of its registration


_functions: dict[str, _LiveFunction] = {}


def register_function(name: str, function: Callable[..., Any], definition: object) -> str:
    """Return a reference to `function`, which is or wraps the user's object `definition`."""
    digest = _digest(definition)
    reference = f"<python-{digest}>:{name}"
    _functions[reference] = _LiveFunction(function, definition, digest)
    return reference


def is_live_reference(value: str) -> bool:
    return _REFERENCE.fullmatch(value) is not None


def live_function(reference: str) -> Callable[..., Any] | None:
    """The registered function with this reference, if there is one."""
    entry = _functions.get(reference)
    return None if entry is None else entry.function


def check_live_reference(key: str, reference: str) -> None:
    """Raise ConfigError unless this process has the function, and it is still unchanged."""
    entry = _functions.get(reference)
    if entry is not None and _digest(entry.definition) == entry.digest:
        return

    message = (
        f"{key} was passed as a Python object, which has changed or is not defined in this "
        "process; pass it again to comlad.run. The comlad command needs a run that names it as "
        "FILE.py:FUNCTION"
    )
    raise ConfigError(message, key=key, code="missing")


def _digest(definition: object) -> str:
    """Hash an object and everything that it refers to, except for installed libraries."""
    digest = sha256()
    visited: dict[int, tuple[int, object]] = {}  # holds each object, so that its id stays unique
    pending = [definition]
    while pending:
        value = pending.pop()
        if isinstance(value, bytes):
            digest.update(sha256(value).digest())
        elif value is None or isinstance(value, str | int | float):
            digest.update(f"{value!a},".encode())
        elif type(value) is tuple:  # Python may or may not share equal tuples
            pending += [*value, len(value)]
        elif id(value) in visited:
            position, _ = visited[id(value)]
            digest.update(f"#{position},".encode())
        else:
            visited[id(value)] = (len(visited), value)
            pending += [_parts(value), type(value).__name__]
    return digest.hexdigest()[:_DIGITS]


def _parts(value: Any) -> tuple[Any, ...]:  # noqa: PLR0911 (one case for each kind of object)
    """The values that determine an object's behavior, without addresses or line numbers."""
    match value:
        case ModuleType():
            file = Path(vars(value).get("__file__") or "")
            return (value.__name__, file.read_bytes() if file.is_file() else None)
        case type() if _is_installed(value.__module__):
            return (value.__module__, value.__qualname__)
        case type():
            members = [item for item in vars(value).items() if item[0] not in _IGNORED_ATTRIBUTES]
            return (value.__bases__, *members)
        case FunctionType():
            return tuple(_function_parts(value))
        case CodeType():
            return (value.co_code, value.co_consts, value.co_names, value.co_varnames)
        case staticmethod() | classmethod():
            return (value.__func__,)
        case property():
            return (value.fget, value.fset)
        case cached_property():
            return (value.func,)
        case GetSetDescriptorType():
            return (value.__name__,)
        case Mapping():
            return tuple(value.items())
        case set() | frozenset():
            return tuple(sorted(value, key=repr))
        case _:
            return _instance_parts(value)


def _function_parts(function: FunctionType) -> Iterator[Any]:
    yield function.__code__
    yield from enclosed_values(function)  # a library's decorator keeps the user's function here
    if _is_installed(function.__globals__.get("__name__", "")):
        return

    yield function.__defaults__
    yield function.__kwdefaults__
    for name in _global_names(function.__code__):
        value = function.__globals__.get(name)
        yield value
        if isinstance(value, ModuleType) and not _is_installed(value.__name__):
            # Include attributes such as settings.WIDTH, which a notebook may have assigned.
            yield tuple(vars(value).get(attribute) for attribute in function.__code__.co_names)


def enclosed_values(function: FunctionType) -> Iterator[object]:
    """The values of the variables in a function's closure."""
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _global_names(code: CodeType) -> Iterator[str]:
    """The globals that a function reads.

    `co_names` also lists attributes. With it, a function that uses `self.model` would count as
    edited whenever a notebook assigns its own variable `model`, and its run could not resume.
    """
    for instruction in get_instructions(code):
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            yield instruction.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _global_names(constant)


def _instance_parts(value: Any) -> tuple[Any, ...]:
    """The class and the state of an instance, as `copy.copy` would read them."""
    torch = sys.modules.get("torch")
    try:
        if torch and torch.is_tensor(value) and not torch.nn.parameter.is_lazy(value):
            content = value.detach().cpu().contiguous().flatten().view(torch.uint8).numpy()
            return (value.dtype, tuple(value.shape), value.requires_grad, sha256(content).digest())
        reduced = value.__reduce_ex__(4)
        if isinstance(reduced, str):  # a global name, as for a function with @cache
            return (reduced, getattr(value, "__wrapped__", None))
        return tuple(tuple(part) if isinstance(part, Iterator) else part for part in reduced)
    except Exception:  # the state is inaccessible, as in an open file or a TorchScript module
        is_module = torch and isinstance(value, torch.nn.Module)
        return (id(value), value.state_dict() if is_module else None)


def _is_installed(module_name: str) -> bool:
    package, _, _ = module_name.partition(".")
    file = getattr(sys.modules.get(package), "__file__", None) or ""
    is_third_party = package != "__main__" and ("site-packages" in file or "dist-packages" in file)
    return is_third_party or package in sys.stdlib_module_names
