"""Caches for library calls that cost little in one run, but add up over thousands of tests."""

import dataclasses
import importlib.metadata
import sys
from functools import cache, lru_cache
from typing import Any

import pytest
from threadpoolctl import ThreadpoolController


def cache_thread_pool_search(patch: pytest.MonkeyPatch) -> None:
    """Search the process's memory map for BLAS libraries only after an import.

    Every server and device searches several times, and a test process has hundreds of libraries.
    Thread limits are still read from the libraries, and applied to them.
    """
    search = ThreadpoolController.__init__

    @lru_cache(maxsize=1)
    def attributes(_module_count: int) -> dict[str, Any]:
        controller = object.__new__(ThreadpoolController)
        search(controller)
        return dict(vars(controller))

    def initialize(controller: Any) -> None:
        vars(controller).update(attributes(len(sys.modules)))

    patch.setattr(ThreadpoolController, "__init__", initialize)


def cache_entry_points(patch: pytest.MonkeyPatch) -> None:
    """Read the metadata of all installed packages only after `sys.path` has changed."""
    read = importlib.metadata.entry_points

    @cache
    def cached(_path: tuple[str, ...], **selection: Any) -> object:
        return read(**selection)

    def entry_points(**selection: str) -> object:
        return cached(tuple(sys.path), **selection)

    patch.setattr(importlib.metadata, "entry_points", entry_points)


def cache_dataclass_methods(patch: pytest.MonkeyPatch) -> None:
    """Compile the source of a dataclass's generated methods only once.

    Every copy of a plug-in executes its file again, which defines the same dataclasses again.
    """
    compiled = cache(compile)

    def execute(source: str, *namespaces: dict[str, Any]) -> None:
        exec(compiled(source, "<string>", "exec"), *namespaces)

    patch.setattr(dataclasses, "exec", execute, raising=False)  # shadows the built-in function
