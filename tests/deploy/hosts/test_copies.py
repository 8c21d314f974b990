"""The copies of the experiment's files in the directory of a run."""

import os
import shutil
from pathlib import Path

import pytest
from support.systems import has_mode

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


def test_an_edit_of_a_different_file_in_the_bundle_keeps_a_changed_file(project: Path) -> None:
    connect(project, head="initial", config="old")
    status = (project / "head").stat()
    (project / "head").write_text("trained")  # it has the same size
    os.utime(project / "head", ns=(0, status.st_mtime_ns + 10**9))

    for config in ("new", "newer"):
        connect(project, head="initial", config=config)

    assert contents(project) == {"head": "trained", "config": "newer"}


def test_a_changed_file_is_set_aside_if_its_origin_has_left_the_cache(project: Path) -> None:
    connect(project, head="initial")
    (project / "head").write_text("trained on")
    shutil.rmtree(cache_directory())

    connect(project, head="initial", config="new")

    assert contents(project) == {"head": "initial", "head~": "trained on", "config": "new"}


def test_without_records_only_a_different_file_is_set_aside(project: Path) -> None:
    connect(project, head="initial", config="old")
    (project / "head").write_text("trained on")
    (project.parent / ".copies.json").write_text("{")

    connect(project, head="initial", config="old")

    assert contents(project) == {"head": "initial", "head~": "trained on", "config": "old"}


def test_an_edit_is_noticed_even_with_the_same_size_and_time(project: Path) -> None:
    connect(project, head="one")
    (project / "head").write_text("trained on")
    edited = cache_directory() / "edited"
    edited.write_text("two")
    shutil.copystat(cache_directory() / "one/head", edited)

    Copies(project.parent).create([], {"project/head": edited})

    assert contents(project) == {"head": "two", "head~": "trained on"}


def test_replaces_the_links_of_a_process_that_was_killed(project: Path, tmp_path: Path) -> None:
    project.mkdir(parents=True)
    (project / "data").symlink_to(tmp_path)
    (project / "broken").symlink_to(tmp_path / "missing")

    Copies(project).create([], {}, links={"data": tmp_path, "broken": tmp_path})

    links = {path.name: path.readlink() for path in project.iterdir() if path.is_symlink()}
    assert links == {"data": tmp_path, "broken": tmp_path, "broken~": tmp_path / "missing"}


def test_a_script_cannot_change_the_cache(project: Path) -> None:
    connect(project, head="initial")

    (project / "head").write_text("trained on")

    assert (cache_directory() / "initial/head").read_text() == "initial"
    assert has_mode(project.parent, 0o700)


def test_keeps_only_the_output_of_scripts(project: Path, tmp_path: Path) -> None:
    (tmp_path / "source").write_text("initial")
    files = dict.fromkeys(["a/b/c/unchanged", "changed", "deleted"], tmp_path / "source")
    copies = Copies(project)
    copies.create(["empty/folder", "empty"], files, links={"link": tmp_path / "source"})
    assert (project / "empty/folder").is_dir()
    assert (project / "link").readlink() == tmp_path / "source"
    (project / "changed").write_text("trained on")
    (project / "deleted").unlink()
    (project / "a/__pycache__").mkdir()
    (project / "a/__pycache__/net.pyc").touch()

    copies.keep_only_output()

    assert contents(project) == {"changed": "trained on"}


def test_a_full_disk_leaves_no_partial_copy(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def copy_until_full(_: Path, target: Path) -> None:
        target.write_text("part")
        if len(contents(project)) == 2:
            raise OSError("no space left on device")

    monkeypatch.setattr(shutil, "copy", copy_until_full)

    with pytest.raises(OSError, match="no space"):
        connect(project, head="initial", config="old")

    Copies(project.parent).remove_unchanged()
    assert contents(project) == {}
