"""Find out what the code that a host gets imports, and where it finds its own modules."""

import ast
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from comlad.plugins.files import import_root
from comlad_deploy.hosts.files import HostFiles


def imported_modules(paths: Iterable[Path]) -> tuple[set[str], set[str]]:
    """The top-level modules that the Python files import at their start, and anywhere."""
    at_start: set[str] = set()
    anywhere: set[str] = set()
    for path in paths:
        if path.suffix == ".py":
            with suppress(SyntaxError, ValueError):  # running the file reports the error
                module = ast.parse(path.read_bytes())
                at_start.update(_modules_in(module.body))
                anywhere.update(_modules_in(ast.walk(module)))
    return at_start, anywhere


def module_search_path(files: HostFiles) -> list[str]:
    """The directories on a host that stand in for `pip install -e` and PYTHONPATH on this machine.

    These are the directories from which this machine imports any of the sent modules.
    """
    modules = [path for path in files.paths if path.suffix == ".py"]
    directories = []
    for entry in filter(None, sys.path):
        directory = Path(os.path.realpath(entry))
        if any(module.is_relative_to(directory) for module in modules):
            directories.append(directory)

    # An editable installation may use an import hook instead of `sys.path`.
    packages = {_top_level_of(module) for module in modules}
    directories += sorted(package.parent for package in packages if _is_installed(package))
    inside = (directory for directory in directories if directory.is_relative_to(files.root))
    return [files.remote(directory) for directory in dict.fromkeys(inside)]


def _top_level_of(module: Path) -> Path:
    """The outermost package around a module, or the module itself."""
    root = import_root(module)
    return root / module.relative_to(root).parts[0]


def _is_installed(package: Path) -> bool:
    """Return True if this machine imports a top-level package or module from this path."""
    if not package.stem.isidentifier():
        return False
    try:
        spec = find_spec(package.stem)
    except ImportError, ValueError:
        return False
    if spec is None or spec.origin is None:
        return False
    return Path(os.path.realpath(spec.origin)) in (package, package / "__init__.py")


def _modules_in(nodes: Iterable[ast.AST]) -> list[str]:
    names = []
    for node in nodes:
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module and node.level == 0:
            names.append(node.module)
    return [name.partition(".")[0] for name in names]
