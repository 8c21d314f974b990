"""The files that `devices.files` selects."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.ssh_runs import SIX_DEVICES
from support.systems import needs_linux

from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import fixed_settings, read_experiment
from comlad_deploy.hosts.listed_files import listed_paths

EXPERIMENT = "rounds = 1\n[devices]\n[problem]\n"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    names = ("src/net.py", "src/.env", "src/.git/config", "src/__pycache__/net.pyc", "secret.txt")
    for name in names:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    return tmp_path


def experiment_with(project: Path, *entries: str) -> Experiment:
    devices = SIX_DEVICES["devices"] | {"files": list(entries)}
    return read_experiment(SIX_DEVICES | {"devices": devices}, project)


def selected(project: Path, *entries: str) -> list[str]:
    paths = listed_paths(experiment_with(project, *entries).devices.files or ())
    return [path.relative_to(project).as_posix() for path in paths]


def test_leaves_out_the_hidden_entries_of_a_folder_unless_they_are_listed(project: Path) -> None:
    assert selected(project, "src") == ["src", "src/net.py"]
    assert selected(project, "src", "src/.env") == ["src", "src/.env", "src/net.py"]


@pytest.mark.parametrize(
    ("link", "target", "entry"),
    [
        ("src/notes.txt", "../secret.txt", "src"),
        ("src/up", "..", "src"),
        ("src/settings", ".env", "src"),  # a link must not reveal a hidden file either
        ("src/settings", ".git/config", "src"),
        ("notes.txt", "secret.txt", "notes.txt"),
        ("code", "src", "code/net.py"),
    ],
)
def test_refuses_a_link_to_anything_that_is_not_listed(
    project: Path, link: str, target: str, entry: str
) -> None:
    (project / link).symlink_to(target)

    with pytest.raises(ConfigError, match=r"is a link to .* must be in devices\.files"):
        selected(project, entry)


def test_refuses_two_folders_that_link_to_each_other(project: Path) -> None:
    (project / "lib").mkdir()
    (project / "lib/src").symlink_to("../src")
    (project / "src/lib").symlink_to("../lib")

    with pytest.raises(ConfigError, match=r"src/lib/src is a link to .* must not contain the link"):
        selected(project, "src", "lib")


def test_follows_a_link_whose_target_is_listed(project: Path) -> None:
    (project / "code").symlink_to("src")

    assert selected(project, "code", "src") == ["code", "code/net.py", "src", "src/net.py"]


@pytest.mark.parametrize(("target", "reason"), [(".", "not contain"), ("gone", "must exist")])
def test_refuses_a_link_that_leads_nowhere(project: Path, target: str, reason: str) -> None:
    (project / "src/link").symlink_to(target)

    with pytest.raises(ConfigError, match=reason):
        selected(project, "src")


def test_refuses_a_missing_entry(project: Path) -> None:
    with pytest.raises(ConfigError, match=r"devices\.files.*config\.json does not exist"):
        selected(project, "config.json")


@pytest.mark.parametrize("entry", [".", "", "..", "src/..", "/"])
def test_refuses_the_folder_of_the_experiment_file(project: Path, entry: str) -> None:
    with pytest.raises(ConfigError, match="which has the seed"):
        selected(project, entry)


@pytest.mark.parametrize("entry", [".", "server", "device-0", "device-0/key.pem"])
def test_refuses_the_private_key_of_the_authority_and_of_each_member(
    keys: Path, entry: str
) -> None:
    with pytest.raises(ConfigError, match="which contains a private key"):
        listed_paths([str(keys / entry)])


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("ca.key", ""),
        ("device-0.invitation", ""),
        ("resolved.toml", ""),
        ("other.toml", EXPERIMENT),
        ("windows.toml", "\ufeff" + EXPERIMENT),
    ],
)
def test_refuses_the_secrets_of_comlad(project: Path, name: str, text: str) -> None:
    (project / "src" / name).write_text(text, "utf-8")
    (project / "src/a-link").symlink_to(name)

    for entries in (["src"], ["src/a-link", f"src/{name}"]):
        with pytest.raises(ConfigError, match=f"{name}, which contains"):
            selected(project, *entries)


def test_sends_files_that_only_resemble_an_experiment(project: Path) -> None:
    texts = {"broken.toml": "[", "config.toml": "rounds = 1\ndevices = 2", "notes.md": EXPERIMENT}
    for name, text in texts.items():
        (project / name).write_text(text)

    assert selected(project, *texts) == list(texts)


def test_leaves_out_a_named_pipe(project: Path) -> None:
    os.mkfifo(project / "src/pipe")

    assert selected(project, "src") == ["src", "src/net.py"]


@pytest.mark.parametrize(("file", "reported"), [("/src/private", "private"), (None, "src")])
def test_names_an_unreadable_file(
    project: Path, monkeypatch: pytest.MonkeyPatch, file: str | None, reported: str
) -> None:
    monkeypatch.setattr(Path, "iterdir", Mock(side_effect=OSError(5, "I/O error", file)))

    with pytest.raises(ConfigError, match=rf"/{reported} cannot be read \(I/O error\)"):
        listed_paths([str(project / "src")])


@needs_linux("file names that are not UTF-8")
def test_refuses_a_name_that_an_archive_cannot_store(project: Path) -> None:
    (project / "src/café.txt").touch()
    assert "src/café.txt" in selected(project, "src")

    (project / "src" / os.fsdecode("café.txt".encode("latin-1"))).touch()

    with pytest.raises(ConfigError, match=r"src/caf\?\.txt is not valid UTF-8"):
        selected(project, "src")


def test_a_resumed_run_may_list_different_files(project: Path) -> None:
    before = experiment_with(project, "src")
    after = experiment_with(project, "src", "secret.txt")

    assert fixed_settings(after) == fixed_settings(before)
