"""Classes and functions from Python files: "FILE.py:NAME"."""

import pickle
import sys
from collections.abc import Callable, Iterator
from hashlib import sha256
from pathlib import Path

import pytest
from support.expected_errors import raises

from comlad.errors import ConfigError, ErrorCode
from comlad.plugins.files import (
    load_references,
    load_server_references,
    loaded_function,
    referenced_files,
    without_directories,
)

MIRROR = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Mirror:
    factor: float = -1.0

helper = 5

def double(x):
    return 2 * x
"""

Write = Callable[..., Path]


@pytest.fixture
def write(tmp_path: Path) -> Write:
    def write(text: str = MIRROR, name: str = "my_attack.py") -> Path:
        path = tmp_path / name
        path.write_text(text, newline="\n")
        return path

    return write


def test_loads_a_class_relative_to_the_directory(write: Write) -> None:
    path = write()

    table = load_references({"kind": "./my_attack.py:Mirror", "factor": 2}, path.parent)

    assert table == {"kind": f"{path}:Mirror", "factor": 2}
    assert loaded_function(table["kind"])().factor == -1.0


def test_loads_classes_at_any_depth(write: Write) -> None:
    kind = f"{write()}:Mirror"
    tables = {"kind": "mean", "before": [{"kind": "my_attack.py:Mirror"}, {"kind": "nnm"}]}

    loaded = load_references(tables, Path(kind).parent)

    assert loaded == {"kind": "mean", "before": [{"kind": kind}, {"kind": "nnm"}]}


def test_loads_functions_that_other_keys_name(write: Write) -> None:
    path = write()

    table = load_references({"kind": "mlp", "loss": "./my_attack.py:double"}, path.parent)

    assert table == {"kind": "mlp", "loss": f"{path}:double"}
    assert loaded_function(table["loss"])(4) == 8
    assert referenced_files(table) == {path: sha256(path.read_bytes()).digest()}


def test_runs_a_file_once_until_its_text_changes(write: Write) -> None:
    kind = f"{write()}:Mirror"
    load_references({"kind": kind})
    first = loaded_function(kind)

    load_references({"kind": kind})
    assert loaded_function(kind) is first

    write(MIRROR.replace("-1.0", "-3.0"))
    load_references({"kind": kind})
    assert loaded_function(kind)().factor == -3.0


def test_finds_modules_beside_the_file(write: Write) -> None:
    write("FACTOR = -7.0", "factors_of_mirrors.py")
    path = write("from factors_of_mirrors import FACTOR\n" + MIRROR.replace("-1.0", "FACTOR"))

    kind = load_references({"kind": f"{path}:Mirror"})["kind"]

    assert loaded_function(kind)().factor == -7.0


@pytest.mark.parametrize(
    ("key", "reference", "code", "fact"),
    [
        ("kind", "./none.py:Mirror", "unreadable", "/none.py"),
        ("kind", "./my_attack.py:Miror", "unknown-name", "'Mirror'"),
        ("kind", "./my_attack.py", "invalid-value", "FILE.py:CLASS"),
        ("model", "./my_attack.py:duble", "unknown-name", "'double'"),
        ("model", "./my_attack.py:helper", "wrong-type", "function"),
        ("model", "./my_attack.py", "invalid-value", "FILE.py:FUNCTION"),
    ],
)
def test_refuses_a_reference(
    write: Write, key: str, reference: str, code: ErrorCode, fact: str
) -> None:
    with raises(code, key) as caught:
        load_references({key: reference}, write().parent)

    assert fact in str(caught.value)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("\nimport no_such_module", "line 2: ModuleNotFoundError: No module named 'no_such_modul"),
        ("class Mirror", "SyntaxError: expected ':' (my_attack.py, line 1)"),
        ("raise SystemExit(3)", "line 1: SystemExit: 3"),
    ],
)
def test_gives_the_error_of_a_file_that_fails(write: Write, text: str, reason: str) -> None:
    path = write(text)

    with raises("unreadable", "kind") as caught:
        load_references({"kind": "my_attack.py:Mirror"}, path.parent)

    assert reason in str(caught.value)


class TestFromAServer:
    """A device runs a file only from --code, and only with the server's text."""

    def test_names_files_without_their_directory(self, write: Write) -> None:
        path = write()
        table = load_references({"kind": f"{path}:Mirror", "loss": f"{path}:double", "factor": 2})

        sent, digests = without_directories(table)

        assert sent == {"kind": "my_attack.py:Mirror", "loss": "my_attack.py:double", "factor": 2}
        assert digests == {"my_attack.py": sha256(path.read_bytes()).digest()}

    def test_needs_files_with_different_names(self, write: Write, tmp_path: Path) -> None:
        (tmp_path / "other").mkdir()
        other = write(MIRROR + "\n", "other/my_attack.py")
        table = load_references({"kind": f"{write()}:Mirror", "loss": f"{other}:double"})

        with raises("conflict"):
            without_directories(table)

    @pytest.mark.parametrize("file", ["my_attack.py", "downloads/my_attack.py"])
    def test_searches_neither_the_current_directory_nor_plain_subdirectories(
        self, write: Write, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str
    ) -> None:
        (tmp_path / "downloads").mkdir()
        path = write("raise AssertionError('was run')", "downloads/my_attack.py")
        digests = {file: sha256(path.read_bytes()).digest()}
        monkeypatch.chdir(path.parent)

        for directories in ([], [tmp_path]):
            with raises("missing", "--code"):
                load_server_references({"kind": f"{file}:Mirror"}, digests, directories)

    @pytest.mark.parametrize(("key", "name"), [("kind", "Mirror"), ("loss", "double")])
    def test_finds_a_file_by_its_digest(
        self, write: Write, tmp_path: Path, key: str, name: str
    ) -> None:
        (tmp_path / "other").mkdir()
        write(MIRROR + "\n", "other/my_attack.py")
        path = write()
        digests = {"my_attack.py": sha256(path.read_bytes()).digest()}

        table = load_server_references(
            {key: f"my_attack.py:{name}"},
            digests,
            [tmp_path / "other", tmp_path / "none", tmp_path],
        )

        assert table == {key: f"{path}:{name}"}

    @pytest.mark.parametrize("digests", [{}, {"my_attack.py": bytes(32)}])
    def test_refuses_another_text(
        self, write: Write, tmp_path: Path, digests: dict[str, bytes]
    ) -> None:
        path = write("raise AssertionError('was run')")

        with raises("mismatch", "--code") as caught:
            load_server_references({"loss": "my_attack.py:double"}, digests, [tmp_path])

        assert str(path) in str(caught.value)

    @pytest.mark.parametrize("form", ["{0}/my_attack.py:Mirror", "../my_attack.py:Mirror"])
    def test_refuses_a_directory(self, write: Write, tmp_path: Path, form: str) -> None:
        digests = {"my_attack.py": sha256(write().read_bytes()).digest()}
        (tmp_path / "code").mkdir()

        with raises("invalid-value", "kind"):
            load_server_references({"kind": form.format(tmp_path)}, digests, [tmp_path / "code"])

    @pytest.mark.parametrize("file", ["Z:\\a.py", "Z:a.py", "\\\\host\\share\\a.py", "..\\a.py"])
    def test_refuses_a_windows_path_on_every_system(self, tmp_path: Path, file: str) -> None:
        with raises("invalid-value", "kind"):
            load_server_references({"kind": f"{file}:Mirror"}, {}, [tmp_path])

    @pytest.mark.parametrize("file", ["my_attack.py", "a" * 5000 + ".py"], ids=["short", "long"])
    def test_needs_a_directory_that_has_the_file(self, tmp_path: Path, file: str) -> None:
        table = {"kind": f"{file}:Mirror"}

        for directories in ([], [tmp_path]):
            with raises("missing", "--code") as caught:
                load_server_references(table, {}, directories)
            assert file[:100] in str(caught.value)  # an error shortens a long value


def test_names_the_whole_path_of_a_missing_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        load_references({"kind": "./mine.py:Mirror"}, tmp_path / "experiments")

    assert f"{tmp_path.resolve() / 'experiments' / 'mine.py'} does not exist" in str(caught.value)


class TestImports:
    @pytest.fixture
    def package(self, tmp_path: Path) -> Iterator[Path]:
        """A model in a package, in the directories server and site."""
        files = {
            "zoo/__init__.py": "",
            "zoo/nets/__init__.py": "",
            "zoo/nets/net.py": "from ..layers import A\ndef f():\n import zoo_b as b;return A+b.B",
            "zoo/layers.py": "from zoo import sizes\nA = sizes.A",
            "zoo/sizes.py": "A = 1",
            "zoo/unused.py": "",
            "zoo_b.py": "B = 10",
        }
        for name, text in files.items():
            for host in ("server", "site"):
                (tmp_path / host / name).parent.mkdir(parents=True, exist_ok=True)
                (tmp_path / host / name).write_text(text)
        before = sys.path.copy()
        yield tmp_path / "server"
        sys.path[:] = before
        for name in [name for name in sys.modules if name.startswith("zoo")]:
            del sys.modules[name]

    def test_loads_a_file_in_a_package_again_after_an_edit(self, package: Path) -> None:
        table = load_references({"model": "zoo/nets/net.py:f"}, package)
        assert loaded_function(table["model"])() == 11

        (package / "zoo/sizes.py").write_text("A = 200")

        assert loaded_function(load_references(table)["model"])() == 210

    @pytest.mark.parametrize("file", ["zoo/sizes.py", "zoo/__init__.py", "zoo_b.py"])
    def test_refuses_a_different_import(self, package: Path, file: str) -> None:
        sent, digests = without_directories(load_references({"m": "zoo/nets/net.py:f"}, package))
        (site := package.with_name("site")).joinpath(file).write_text("raise AssertionError")

        with raises("mismatch", "--code") as caught:
            load_server_references(sent, digests, [site])

        assert str(site / file) in str(caught.value)
        assert "zoo/unused.py" not in digests
        assert load_server_references(sent, digests, [package])

    def test_refuses_a_package_that_another_one_hides(self, package: Path) -> None:
        load_references({"m": "zoo/nets/net.py:f"}, package)

        with raises("unreadable"):
            load_references({"m": "zoo/nets/net.py:f"}, package.with_name("site"))


def test_never_runs_a_file_when_a_name_is_looked_up(write: Write) -> None:
    path = write("raise AssertionError('was run')")

    with raises("unknown-name"):
        loaded_function(f"{path}:Mirror", key="kind")
    with raises("unknown-name"):
        loaded_function(f"{path}:double")


def test_classes_can_be_pickled_also_if_another_file_imports_them(write: Write) -> None:
    path = write(name="pickled_attack.py")
    write("from pickled_attack import Mirror\ndef make(): return Mirror(3)", "pickled-data.py")

    table = load_references(
        {"data": "pickled-data.py:make", "kind": "pickled_attack.py:Mirror"}, path.parent
    )

    make = loaded_function(table["data"])
    assert pickle.loads(pickle.dumps((make, make()))) == (make, loaded_function(table["kind"])(3))


def test_a_file_hides_no_module_with_its_name(write: Write) -> None:
    table = load_references({"data": f"{write(name='pickle.py')}:double"})

    assert sys.modules["pickle"] is pickle
    with pytest.raises(pickle.PicklingError, match="rename it: import pickle does not find"):
        pickle.dumps(loaded_function(table["data"]))
