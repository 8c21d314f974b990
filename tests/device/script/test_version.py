import runpy
from pathlib import Path

import pytest

from comlad.errors import ConfigError
from comlad_device.script._version import script_version, source_version

FILES = {
    "train.py": "import numpy\nimport helpers\n\ndef main():\n    from nets import small\n",
    "helpers.py": "LABELS = [0, 1]\n",
    "nets/__init__.py": "",
    "nets/small.py": "from . import layers\n",
    "nets/layers.py": "WIDTH = 8\n",
    "unrelated.py": "",
}
ASKS = "from comlad_device.script._version import script_version\nversion = script_version(None)\n"


def project(directory: Path, changes: dict[str, str] | None = None, newline: str = "\n") -> Path:
    for name, source in (FILES | (changes or {})).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(source, "utf-8", newline=newline)
    return directory / "train.py"


def test_ignores_the_directory_the_name_and_the_line_endings(tmp_path: Path) -> None:
    changes = {"unrelated.py": "x = 1", "helpers.py": "\ufeff" + FILES["helpers.py"].rstrip()}
    on_windows = project(tmp_path / "b", changes, newline="\r\n")
    renamed = on_windows.rename(on_windows.with_name("site_b.py"))

    assert source_version(renamed) == source_version(project(tmp_path / "a"))


@pytest.mark.parametrize("file", ["train.py", "helpers.py", "nets/layers.py"])
def test_covers_every_local_import(file: str, tmp_path: Path) -> None:
    changed = project(tmp_path / "b", {file: FILES[file] + "x = 1\n"})

    assert source_version(changed) != source_version(project(tmp_path / "a"))


def test_covers_a_main_script_of_the_project_but_not_a_launcher(tmp_path: Path) -> None:
    train = project(tmp_path, {"main.py": "import train\n", "bin/launch": "import train\n"})

    assert source_version(train, main=tmp_path / "main.py") != source_version(train)
    assert source_version(train, main=tmp_path / "bin/launch") == source_version(train)


def test_is_the_same_for_a_file_and_for_python_m(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = project(tmp_path, {"asks.py": ASKS}).with_name("asks.py")
    monkeypatch.syspath_prepend(tmp_path)

    as_file = runpy.run_path(str(file), run_name="__main__")["version"]
    as_module = runpy.run_module("asks", run_name="__main__", alter_sys=True)["version"]

    assert as_file == as_module == source_version(file)


def test_is_unknown_in_a_notebook() -> None:
    cell = {"__name__": "__main__"}

    exec(ASKS, cell)

    assert cell["version"] == ""


def test_can_be_chosen() -> None:
    assert script_version("v1.4+gpu") == "v1.4+gpu"
    with pytest.raises(ConfigError, match="version"):
        script_version("my version")
