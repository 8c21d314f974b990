"""The advice for each installer. tests/deploy/test_installers.py follows it with uv and pipx."""

import json
import os
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

from comlad.config import _installation, install_advice

ROOT = Path(__file__).parents[3]
CLONE = {"url": "file:///my%20clone", "dir_info": {}}
QUOTE = '"' if os.name == "nt" else "'"  # cmd.exe knows only double quotes
LAB = f"{QUOTE}comlad[lab] @ file:///my%20clone{QUOTE}"
PYTHON = f"{QUOTE}/my env/python{QUOTE}"
REPOSITORY = {"url": "https://example.org/comlad", "vcs_info": {"vcs": "git", "commit_id": "abc"}}


class TestAdvice:
    @pytest.fixture(autouse=True)
    def home(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = tmp_path
        self.monkeypatch = monkeypatch
        monkeypatch.setattr(sys, "executable", "/my env/python")
        monkeypatch.setattr(sys, "argv", ["comlad"])

    def install(self, directory: str, files: dict[str, str], origin: Any = CLONE) -> None:
        """Pretend to run in an environment that contains comlad's metadata and these files."""
        prefix = self.root / directory
        files = files | {"comlad-1.dist-info/METADATA": "Name: comlad"}
        if origin:
            files["comlad-1.dist-info/direct_url.json"] = json.dumps(origin)
        for name, text in files.items():
            (prefix / name).parent.mkdir(parents=True, exist_ok=True)
            (prefix / name).write_text(text)
        self.monkeypatch.setattr(sys, "prefix", str(prefix))
        self.monkeypatch.syspath_prepend(prefix)

    def test_names_the_python_of_a_pip_environment(self) -> None:
        self.install(".venv", {"pip.py": ""})

        assert install_advice("rich") == f"run {PYTHON} -m pip install rich"

    def test_uses_a_different_pip_if_the_environment_has_none(self) -> None:
        self.install(".venv", {})
        self.monkeypatch.setitem(sys.modules, "pip", None)

        assert install_advice("rich") == f"run pip --python {PYTHON} install rich"

    def test_uses_uv_if_uv_installed_comlad(self) -> None:
        self.install(".venv", {"comlad-1.dist-info/INSTALLER": "uv"})

        assert install_advice("rich") == f"run uv pip install rich --python {PYTHON}"

    def test_injects_into_a_pipx_environment(self) -> None:
        self.install("pipx/venvs/comlad-old", {"pipx_metadata.json": "{}"})

        assert install_advice("rich", "scipy") == "run pipx inject comlad-old rich scipy"

    def test_rebuilds_the_image(self) -> None:
        self.install("opt/comlad", {"container-image": ""})

        assert "add torch to the build argument PACKAGES" in install_advice("torch")

    @pytest.mark.parametrize(
        ("directory", "files", "launcher", "option"),
        [
            ("uv/archive-v0/x", {}, "uvx", "--from"),
            ("pipx/.cache/x", {"pipx_metadata.json": "{}"}, "pipx run", "--spec"),
        ],
    )
    def test_changes_the_command_that_creates_a_temporary_environment(
        self, directory: str, files: dict[str, str], launcher: str, option: str
    ) -> None:
        self.install(directory, files)

        assert install_advice("rich") == f"start the command with {launcher} {option} {LAB} comlad"
        assert install_advice("pandas") == f"start the command with {launcher} --with pandas"

    def test_adds_to_a_temporary_environment_of_uv_run(self) -> None:
        self.install("uv/builds-v0/x", {})

        assert install_advice("rich") == "start the command with uv run --with rich"

    def test_names_the_commit_of_a_repository(self) -> None:
        self.install("uv/archive-v0/x", {}, origin=REPOSITORY)
        source = "comlad[lab] @ git+https://example.org/comlad@abc"

        assert f"{QUOTE}{source}{QUOTE}" in install_advice("rich")

    def test_never_asks_an_index_for_comlad(self) -> None:
        self.install("uv/archive-v0/x", {}, origin=None)

        assert install_advice("rich") == "start the command with uvx --with rich"

    @pytest.mark.parametrize(
        ("requirements", "package", "command"),
        [
            ("{name='comlad'}", "rich", f"uv tool install {LAB}"),
            ("{name='comlad', editable='.'}", "rich", f"uv tool install --editable {LAB}"),
            ("{name='comlad', extras=['lab']}", "wandb", f"uv tool install --with wandb {LAB}"),
            (
                "{name='comlad'}, {name='x'}",
                "rich",
                f"uv pip install rich --python {PYTHON}",
            ),
        ],
    )
    def test_keeps_the_other_packages_of_a_uv_tool(
        self, requirements: str, package: str, command: str
    ) -> None:
        self.install("tools/comlad", {"uv-receipt.toml": f"tool.requirements = [{requirements}]"})

        assert install_advice(package) == f"run {command}"


def test_knows_the_packages_of_the_lab_extra() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]

    names = {Requirement(text).name for text in project["optional-dependencies"]["lab"]}

    assert names == _installation._LAB_PACKAGES
