"""Only `comlad.arrays.torch_internals` uses private or undocumented names of PyTorch.

The type of an object is unknown here. A private attribute therefore counts as PyTorch's unless the
same folder or one of our base classes defines it, or it is listed as a different library's.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
INTERNALS = ROOT / "common/comlad/arrays/torch_internals.py"
SOURCES = ("common", "server", "device", "deploy", "lab")
OF_OTHER_LIBRARIES = {
    *("_asdict", "_fields", "_make", "_replace"),  # named tuples
    *("_actions", "_check_value", "_option_string_actions", "_subparsers"),  # argparse
    "_exit",  # os
    "_repr_png_",  # IPython
}
# These names do not look private, or they are used inside strings.
UNDOCUMENTED = re.compile(
    r"torch(\.\w+)*\._[^_]|_orig_mod|^__tensor_(un)?flatten__$|^original_name$"
    r"|^ProcessGroupGloo$|distributed_c10d|^TORCHELASTIC_USE_AGENT_STORE$"
    r"|^will_sync_module_buffers$|^require_forward_param_sync$"
)


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def defined_names(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.ClassDef(name=name)
                | ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store())
            ):
                yield name


def forbidden_names(nodes: list[ast.AST], allowed: set[str]) -> Iterator[str]:
    for node in nodes:
        match node:
            case (
                ast.Attribute(attr=name)
                | ast.Call(
                    func=ast.Name(id="getattr" | "hasattr" | "setattr" | "delattr"),
                    args=[_, ast.Constant(value=str(name)), *_],
                )
                | ast.Subscript(
                    value=ast.Call(func=ast.Name(id="vars")) | ast.Attribute(attr="__dict__"),
                    slice=ast.Constant(value=str(name)),
                )
            ) if is_private(name) and name not in allowed:
                yield name
            case ast.Attribute(attr=name) | ast.alias(name=name) | ast.Constant(value=str(name)):
                if UNDOCUMENTED.search(name):
                    yield name
            case ast.ImportFrom(module=str(module), names=aliases):
                paths = [f"{module}.{alias.name}" for alias in aliases]
                yield from filter(UNDOCUMENTED.search, paths)


def nodes_of(source: str) -> list[ast.AST]:
    return list(ast.walk(ast.parse(source)))


def inherited_names(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.Attribute(value=ast.Name(id="self") | ast.Call(func=ast.Name(id="super"))):
                yield node.attr


@pytest.mark.long
def test_no_other_module_uses_them() -> None:
    modules = {}
    names_by_folder: dict[Path, set[str]] = defaultdict(set)
    for source in SOURCES:
        for file in (ROOT / source).rglob("*.py"):
            if file != INTERNALS and "_pb2" not in file.name:
                modules[file] = nodes_of(file.read_text("utf-8"))
                names_by_folder[file.parent].update(defined_names(modules[file]))
    own_names = set().union(*names_by_folder.values())

    found = []
    for file, nodes in modules.items():
        inherited = own_names.intersection(inherited_names(nodes))
        allowed = names_by_folder[file.parent] | inherited | OF_OTHER_LIBRARIES
        found += [f"{file}: {name}" for name in forbidden_names(nodes, allowed)]

    assert not found, f"move these names to {INTERNALS.name}, or list them in OF_OTHER_LIBRARIES"


@pytest.mark.parametrize(
    "line",
    [
        "import torch._dynamo",
        "from torch import _C",
        "from torch.utils._pytree import tree_map",
        "import_module('torch.utils._pytree')",
        "layer._modules",
        "layer._is_full_backward_hook = None",
        "getattr(tensor, '_base', None)",
        "vars(layer)['_parameters']",
        "name.removeprefix('_orig_mod.')",
        "wrapper.require_forward_param_sync",
    ],
)
def test_finds_every_kind_of_use(line: str) -> None:
    nodes = nodes_of(line)

    assert list(forbidden_names(nodes, allowed=set(defined_names(nodes))))
