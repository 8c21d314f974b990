"""No launcher gives a private key to devices, whatever the file is called."""

import json
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest
from support.systems import needs_posix

from comlad.config.toml import read_toml
from comlad.errors import ConfigError
from comlad.experiment.files import read_experiment_file
from comlad.system.invitations import Invitation, format_invitation
from comlad_cli.compose.files import share_experiment
from comlad_cli.compose.volumes import Volumes
from comlad_deploy.device_files import refuse_private_key
from comlad_deploy.hosts.files import select_files
from comlad_deploy.kubernetes import write_kubernetes
from comlad_server.setup.prepare import prepare

REFUSAL = "which contains a private key"
EXPERIMENT = """
rounds = 2
problem = { kind = "quadratic", dimension = 4 }
step = { learning_rate = 0.1 }
"""
SCRIPT_EXPERIMENT = """
rounds = 2
preset = "fedavg"
problem = { kind = "script" }
"""
SCRIPT = """
import numpy as np
import comlad
comlad.join({"w": np.zeros(4)})
"""
FILTER = """
devices = { count = 4, byzantine = 1 }
attack = { kind = "filter", command = ["python", "train.py", "notes.txt"] }
"""


@pytest.fixture
def project(tmp_path: Path, keys: Path) -> Path:
    """A folder with a script, and with the CA's key in notes.txt, which only its owner can read."""
    project = tmp_path / "experiment"
    project.mkdir()
    project.chmod(0o755)
    (project / "train.py").write_text(SCRIPT)
    shutil.copy(keys / "ca.key", project / "notes.txt")
    return project


def write_experiment(project: Path, text: str) -> Path:
    file = project / "e.toml"
    file.write_text(text)
    return file


def share_with_compose(file: Path) -> None:
    volumes = Volumes(file.parents[1])
    share_experiment(volumes, Path(file.name), read_toml(file))


def write_manifests(file: Path, **options: list[Path]) -> None:
    write_kubernetes(file, None, None, [], file.parents[1] / "manifests", **options)


def select_for_host(file: Path) -> None:
    select_files(prepare(read_experiment_file(file)), attackers=[[0]])


def test_recognizes_keys_and_invitations_by_their_contents(keys: Path, tmp_path: Path) -> None:
    ca, certificate, key = (
        (keys / "device-0" / name).read_bytes() for name in ("ca.pem", "cert.pem", "key.pem")
    )
    invitation = format_invitation(Invitation("host:1", ca=ca, certificate=certificate, key=key))
    texts = [
        (certificate + key).decode(),
        json.dumps({"key": key.decode()}),
        key.decode().replace("PRIVATE", "OPENSSH PRIVATE"),
        invitation.replace("\n", "\r\n> "),  # as quoted in a mail
    ]

    for text in texts:
        (tmp_path / "file").write_text(text)
        with pytest.raises(ConfigError, match=REFUSAL):
            refuse_private_key(tmp_path / "file")


def test_accepts_certificates_and_code_that_mentions_keys(keys: Path, tmp_path: Path) -> None:
    (tmp_path / "parse.py").write_text('HEADER = "-----BEGIN PRIVATE KEY-----"\n')

    for file in (keys / "ca.pem", keys / "crl.pem", tmp_path / "parse.py"):
        refuse_private_key(file)


@pytest.mark.parametrize("launch", [share_with_compose, write_manifests, select_for_host])
def test_refuses_a_key_that_a_filter_names(project: Path, launch: Callable[[Path], None]) -> None:
    file = write_experiment(project, EXPERIMENT + FILTER)

    with pytest.raises(ConfigError, match=f"notes.txt, {REFUSAL}"):
        launch(file)


@pytest.mark.parametrize("launch", [share_with_compose, write_manifests])
@pytest.mark.parametrize(
    "keys_of_devices",
    [
        'command = ["python", "train.py"], files = ["notes.txt"]',
        'command = ["python", "train.py", "notes.txt"]',
    ],
)
def test_writes_nothing_if_a_script_would_get_a_key(
    project: Path, launch: Callable[[Path], None], keys_of_devices: str
) -> None:
    devices = f"devices = {{ count = 4, {keys_of_devices} }}"
    file = write_experiment(project, SCRIPT_EXPERIMENT + devices)

    with pytest.raises(ConfigError, match=REFUSAL):
        launch(file)

    assert list(project.parent.iterdir()) == [project]


@pytest.mark.parametrize("option", ["files", "server_files"])
def test_kubernetes_refuses_a_key_in_its_options(project: Path, option: str) -> None:
    file = write_experiment(project, EXPERIMENT + "devices = { count = 4 }")

    with pytest.raises(ConfigError, match=REFUSAL):
        write_manifests(file, **{option: [project / "notes.txt"]})


def test_kubernetes_keeps_the_seed_from_honest_devices(project: Path) -> None:
    devices = 'devices = { count = 4, command = ["python", "train.py"], files = ["e.toml"] }'
    file = write_experiment(project, SCRIPT_EXPERIMENT + devices)

    with pytest.raises(ConfigError, match="which contains the seed"):
        write_manifests(file)


@needs_posix("file modes")
@pytest.mark.parametrize(
    ("folder", "mode", "is_refused"),
    [
        ("keys", 0o644, True),
        (".keys", 0o644, True),
        ("out", 0o644, True),
        ("keys", 0o600, False),  # the devices' user cannot read it
        ("venv/site-packages", 0o644, False),
    ],
)
def test_compose_refuses_a_readable_key_that_the_experiment_does_not_name(
    project: Path, folder: str, mode: int, is_refused: bool
) -> None:
    file = write_experiment(project, EXPERIMENT)
    (project / folder).mkdir(parents=True)
    for path in project.rglob("*"):
        path.chmod(0o755)
    key = (project / "notes.txt").rename(project / folder / "notes.txt")
    key.chmod(mode)

    with pytest.raises(ConfigError, match=REFUSAL) if is_refused else nullcontext():
        share_with_compose(file)


def test_a_key_is_found_at_the_end_of_a_certificate_bundle(tmp_path: Path) -> None:
    bundle = tmp_path / "bundle.pem"
    bundle.write_text("certificate\n" * 50_000 + "-----BEGIN PRIVATE KEY-----\n" + "A" * 64)

    with pytest.raises(ConfigError, match="private key"):
        refuse_private_key(bundle)
