"""The writable mirror of a project, in which a container's script runs."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.paths import ROOT
from support.systems import needs_posix

from comlad_deploy import mirror
from comlad_deploy.copies import Copies
from comlad_deploy.mirror import MODEL_BYTES, mirror_project

pytestmark = needs_posix("symbolic links in a container")

MEBIBYTE = 2**20
START_SCRIPT = ROOT / "deploy/docker/bin/cluster-script"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    project = tmp_path / "root/project"
    write(project / "train.py", "first version")
    write(project / "runs/one/log.txt", "local\n")
    return project


@pytest.fixture(autouse=True)
def _without_other_tests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the thousands of directories of other tests, each of which would get a link."""
    list_directory = Path.iterdir

    def entries(directory: Path) -> Iterator[Path]:
        return iter([]) if directory in tmp_path.parents else list_directory(directory)

    monkeypatch.setattr(Path, "iterdir", entries)


def write(path: Path, text: str = "", size: int | None = None) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    if size is not None:
        os.truncate(path, size)


def start(project: Path, model_bytes: int = 0) -> Path:
    return mirror_project(project, project.parents[1] / "state", model_bytes)


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def copied_bytes(directory: Path) -> int:
    files = [path for path in directory.rglob("*") if path.is_file() and not path.is_symlink()]
    return sum(path.stat().st_size for path in files)


def test_a_script_changes_its_files_but_not_the_project(project: Path) -> None:
    write(project / "model.pt", "local")
    write(project / ".config", "local")
    before = contents(project)

    work = start(project)
    (work / "model.pt").write_text("replaced")
    (work / ".config").write_text("replaced")
    (work / "runs/one/new.txt").write_text("created")
    with (work / "runs/one/log.txt").open("a") as log:
        log.write("container\n")

    assert (work / "runs/one/log.txt").read_text() == "local\ncontainer\n"
    assert contents(project) == before


def test_a_restart_keeps_the_output_and_updates_the_code(project: Path) -> None:
    write(project / "old.py")
    work = start(project)
    (work / "runs/one/log.txt").write_text("container\n")
    write(project / "train.py", "second version")
    (project / "old.py").unlink()

    assert start(project) == work

    assert (work / "runs/one/log.txt").read_text() == "container\n"
    assert (work / "train.py").read_text() == "second version"
    assert sorted(path.name for path in work.iterdir()) == ["runs", "train.py"]


@pytest.mark.parametrize(
    ("pattern", "count"),
    [("samples.npy", 1), ("shard-{}.npy", 64), ("data/{}.npy", 64), ("data/class-{}/a.png", 64)],
)
def test_a_dataset_is_readable_but_not_copied(project: Path, pattern: str, count: int) -> None:
    names = [pattern.format(number) for number in range(count)]
    for name in names:
        write(project / name, size=64 * MEBIBYTE // count)
    write(project / "data/notes.txt", "small")

    work = start(project)

    assert sum((work / name).stat().st_size for name in names) == 64 * MEBIBYTE
    assert copied_bytes(work) == len("first version") + len("local\n") + len("small")


def test_small_output_is_writable_next_to_a_dataset_with_the_same_suffix(project: Path) -> None:
    write(project / "train.npy", size=10 * MEBIBYTE)
    write(project / "test.npy", size=8 * MEBIBYTE)
    write(project / "last.npy", "local")

    (start(project) / "last.npy").write_text("replaced")

    assert (project / "last.npy").read_text() == "local"


def test_a_link_to_a_folder_of_the_project_leads_into_the_mirror(project: Path) -> None:
    (project / "latest").symlink_to("runs/one")

    work = start(project)
    (work / "latest/log.txt").write_text("container\n")

    assert (work / "runs/one/log.txt").read_text() == "container\n"
    assert (project / "runs/one/log.txt").read_text() == "local\n"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems refuse such a name")
def test_a_file_name_need_not_be_valid_text(project: Path) -> None:
    name = os.fsdecode(b"caf\xe9.txt")
    write(project / name, "first")
    start(project)
    write(project / name, "second")

    assert [file.read_text() for file in start(project).glob("caf*")] == ["second"]


def test_a_start_that_was_killed_leaves_no_duplicates(project: Path) -> None:
    write(project / "samples.npy", size=64 * MEBIBYTE)
    work = start(project)
    (project.parents[1] / "state/.copies.json").unlink()  # the records are written last

    start(project)

    assert not list(work.rglob("*~"))


def test_only_the_output_of_the_script_is_kept(project: Path) -> None:
    write(project / "samples.npy", size=64 * MEBIBYTE)
    work = start(project)
    (work / "runs/one/log.txt").write_text("container\n")
    state = project.parents[1] / "state"

    Copies(state).keep_only_output()

    assert contents(state) == {work / "runs/one/log.txt": b"container\n"}


def test_the_data_of_many_sites_shares_one_budget(project: Path) -> None:
    for site in range(10):
        write(project / f"site-{site}/samples.npy", size=10 * MEBIBYTE)

    assert copied_bytes(start(project)) < 16 * MEBIBYTE


def test_a_checkpoint_with_adams_moments_is_copied_if_the_model_is_large(project: Path) -> None:
    write(project / "out/last.pt", size=3 * 8 * MEBIBYTE)

    assert (start(project) / "out/last.pt").is_symlink()
    assert not (start(project, model_bytes=8 * MEBIBYTE) / "out/last.pt").is_symlink()


def test_a_folder_with_too_many_entries_is_one_link(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "_MAX_ENTRIES", 5)
    for number in range(6):
        write(project / f"data/images/{number}.png")

    work = start(project)

    assert (work / "data/images").is_symlink()
    assert not (work / "data").is_symlink()  # so the script can add a cache there
    assert not (work / "runs/one").is_symlink()


def test_paths_lead_to_the_neighbors_of_the_project(project: Path) -> None:
    write(project.parent / "shared/samples.csv", "1,2")

    assert (start(project) / "../shared/samples.csv").read_text() == "1,2"


def test_the_start_script_runs_its_command_in_the_mirror(project: Path, tmp_path: Path) -> None:
    script = START_SCRIPT.read_text().replace("/state", str(tmp_path / "volume"))
    write(project / "out/last.pt", size=20 * MEBIBYTE)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, MODEL_BYTES: str(MEBIBYTE)}
    command = ["sh", "-c", script, "sh", str(project), "tee", "out/last.pt"]

    subprocess.run(command, input=b"new", env=environment, check=True, capture_output=True)

    assert (project / "out/last.pt").stat().st_size == 20 * MEBIBYTE
    assert [file.read_text() for file in tmp_path.glob("volume/**/last.pt")] == ["new"]


def test_hidden_folders_are_mirrored_but_do_not_displace_a_checkpoint(project: Path) -> None:
    write(project / ".weights/pretrained.pt", "weights")
    write(project / ".mypy_cache/cache.db", size=8 * MEBIBYTE)
    write(project / "last.pt", size=10 * MEBIBYTE)  # only one of these two fits the budget

    work = start(project)

    assert (work / ".weights/pretrained.pt").read_text() == "weights"
    assert not (work / "last.pt").is_symlink()
