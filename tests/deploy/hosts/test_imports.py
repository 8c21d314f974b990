"""The imports of the code that a host gets, and its search path for modules."""

import sys
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from comlad_deploy.hosts.files import HostFiles
from comlad_deploy.hosts.imports import imported_modules, module_search_path

SCRIPT = """
import first.part, second as renamed
from third.part import name
from . import sibling
from .relative import name

def load():
    from lazy import name

try:
    import optional
except ImportError:
    pass
"""


def test_separates_the_imports_that_always_run_from_the_others(tmp_path: Path) -> None:
    texts = {
        "broken.py": "import unparsed\ndef (",
        "binary.py": "import unparsed\0",
        "notes.txt": "import text",
        "train.py": SCRIPT,
        "net.py": "import fourth",
    }
    for name, text in texts.items():
        (tmp_path / name).write_text(text)

    at_start, anywhere = imported_modules(tmp_path / name for name in texts)

    assert at_start == {"first", "second", "third", "fourth"}
    assert anywhere == at_start | {"lazy", "optional"}


def listed(project: Path, *names: str) -> HostFiles:
    """The files of a run whose directory is the project."""
    for name in names:
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).touch()
    paths = frozenset(project / name for name in names)
    return HostFiles(paths, listed=paths, folders=frozenset(), root=project)


def install_with_hook(monkeypatch: pytest.MonkeyPatch, *directories: Path) -> None:
    """Let Python import from directories that are not in `sys.path`, as `pip install -e` may."""

    def find_spec(name: str, *_: object) -> ModuleSpec | None:
        return PathFinder.find_spec(name, list(map(str, directories)))

    monkeypatch.setattr(sys, "meta_path", [SimpleNamespace(find_spec=find_spec), *sys.meta_path])


def test_searches_the_sent_directories_of_pythonpath_in_their_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = tmp_path / "project"
    files = listed(project, "a/space/one.py", "b/space/two.py", "c/three.py", "data/table.csv")
    (tmp_path / "link").symlink_to(project / "b")
    monkeypatch.chdir(project / "c")
    # The empty entry is the working directory, which is different on a host.
    entries = ["", tmp_path, tmp_path / "link", project / "data", project / "a", project / "b"]
    monkeypatch.setattr(sys, "path", list(map(str, entries)))
    monkeypatch.setitem(sys.modules, "three", ModuleType("three"))  # it has no spec, like a script

    assert module_search_path(files) == ["<comlad-run>/b", "<comlad-run>/a"]


def test_searches_the_directories_of_editable_installations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = ["src/routing/__init__.py", "src/routing/nets/small.py", "lib/single.py"]
    files = listed(tmp_path, *names, "tools/not_installed.py", "copy/single.py", "other/spaced.py")
    (tmp_path / "src/spaced").mkdir()  # a namespace package has no file

    install_with_hook(monkeypatch, tmp_path / "src", tmp_path / "lib")

    assert module_search_path(files) == ["<comlad-run>/lib", "<comlad-run>/src"]


def test_does_not_search_above_the_runs_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = listed(tmp_path / "routing", "__init__.py")

    install_with_hook(monkeypatch, tmp_path)

    assert module_search_path(files) == []


def test_runs_no_code_to_look_up_a_file_with_a_dot_in_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = listed(tmp_path, "versioned.v2.py")
    (tmp_path / "versioned.py").write_text("raise AssertionError('imported')")

    install_with_hook(monkeypatch, tmp_path)

    assert module_search_path(files) == []
