"""The copies of the experiment's files in the directory of a run."""

from pathlib import Path

import pytest

from comlad_deploy.agent.__main__ import bundled_files
from comlad_deploy.agent.bootstrap import cache_directory
from comlad_deploy.agent.messages import Install
from comlad_deploy.copies import Copies


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "run/project"


def connect(project: Path, **texts: str) -> Copies:
    """Send a bundle with these files, as a new agent of the same run would receive it."""
    bundle = cache_directory() / "-".join(texts.values())
    bundle.mkdir(parents=True, exist_ok=True)
    for name, text in texts.items():
        (bundle / name).write_text(text)

    copies = Copies(project.parent)
    copies.create([], bundled_files(Install(bundles={bundle.name: [project.name]}, folders=[])))
    return copies


def contents(project: Path) -> dict[str, str]:
    return {file.name: file.read_text() for file in project.iterdir()}


def test_a_run_without_output_leaves_nothing(project: Path) -> None:
    copies = connect(project, head="initial")

    copies.remove_unchanged()
    copies.remove_empty_directories()

    assert not project.parent.exists()


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_resume_keeps_a_file_that_the_script_has_changed(project: Path, is_killed: bool) -> None:
    copies = connect(project, head="initial", config="old", dropped="x")
    (project / "head").write_text("trained on")
    if not is_killed:
        copies.remove_unchanged()

    connect(project, head="initial", config="new")

    assert contents(project) == {"head": "trained on", "config": "new"}


def test_the_users_edit_replaces_a_changed_file_without_losing_it(project: Path) -> None:
    connect(project, head="initial")
    (project / "head").write_text("trained on")

    connect(project, head="edited")

    assert contents(project) == {"head": "edited", "head~": "trained on"}
