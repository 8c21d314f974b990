"""The files that `devices.files` selects."""

from pathlib import Path

import pytest
from support.ssh_runs import SIX_DEVICES

from comlad.errors import ConfigError
from comlad.experiment import Experiment, fixed_settings, read_experiment
from comlad_deploy.hosts import listed_paths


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
        ("notes.txt", "secret.txt", "notes.txt"),
        ("code", "src", "code/net.py"),
    ],
)
def test_refuses_a_link_to_anything_that_is_not_listed(
    project: Path, link: str, target: str, entry: str
) -> None:
    (project / link).symlink_to(target)

    with pytest.raises(ConfigError, match="does not list"):
        selected(project, entry)


def test_follows_a_link_whose_target_is_listed(project: Path) -> None:
    (project / "code").symlink_to("src")

    assert selected(project, "code", "src") == ["code", "code/net.py", "src", "src/net.py"]


@pytest.mark.parametrize(("target", "reason"), [(".", "contains it"), ("gone", "does not exist")])
def test_refuses_a_link_that_leads_nowhere(project: Path, target: str, reason: str) -> None:
    (project / "src/link").symlink_to(target)

    with pytest.raises(ConfigError, match=reason):
        selected(project, "src")


def test_refuses_a_missing_entry(project: Path) -> None:
    with pytest.raises(ConfigError, match=r"devices\.files lists .*config\.json, which does not"):
        selected(project, "config.json")


@pytest.mark.parametrize("entry", [".", "", "..", "src/..", "/"])
def test_refuses_the_folder_of_the_experiment_file(project: Path, entry: str) -> None:
    with pytest.raises(ConfigError, match="which has the seed"):
        selected(project, entry)


@pytest.mark.parametrize("name", ["resolved.toml", "ca.key", "device-0.invitation", "other.toml"])
def test_refuses_the_secrets_of_comlad(project: Path, name: str) -> None:
    (project / "src" / name).write_text("rounds = 1\n[devices]\n[problem]\n")

    with pytest.raises(ConfigError, match=f"{name}, which would give the hosts"):
        selected(project, "src")


def test_sends_a_toml_file_that_is_not_an_experiment(project: Path) -> None:
    (project / "config.toml").write_text("rounds = 1\ndevices = 2\n")

    assert selected(project, "config.toml") == ["config.toml"]


def test_a_resumed_run_may_list_different_files(project: Path) -> None:
    before = experiment_with(project, "src")
    after = experiment_with(project, "src", "secret.txt")

    assert fixed_settings(after) == fixed_settings(before)
