"""The systemd units."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.command_lines import commands_in, unknown_options
from support.paths import ROOT

from comlad_device import ATTACK_FAILED

SYSTEMD = ROOT / "deploy" / "systemd"
UNITS = sorted(SYSTEMD.glob("*.service"))
# /opt/comlad/bin of the units, in this environment.
BIN = Path(sys.executable).parent

needs_systemd = pytest.mark.skipif(
    not shutil.which("systemd-analyze"), reason="systemd-analyze is not installed"
)


def installed(directory: Path) -> list[Path]:
    """Copies of the units as in /etc/systemd/system, templates with an instance."""
    paths = []
    for unit in UNITS:
        path = directory / unit.name.replace("@", "@device-3")
        path.write_text(unit.read_text("utf-8").replace("/opt/comlad/bin", str(BIN)), "utf-8")
        paths.append(path)
    return paths


def settings(unit: Path) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for key, value in re.findall(r"^(\w+)=(.*)$", unit.read_text("utf-8"), re.MULTILINE):
        found.setdefault(key, []).append(value)
    return found


def test_every_program_has_a_unit() -> None:
    programs = [settings(unit)["ExecStart"][0].split()[0] for unit in UNITS]

    assert [unit.name for unit in UNITS] == [
        *("comlad-byzantine@.service", "comlad-device@.service", "comlad-server.service")
    ]
    for unit, program in zip(UNITS, programs, strict=True):
        assert program == f"/opt/comlad/bin/{unit.stem.rstrip('@')}"
        assert shutil.which(Path(program).name, path=BIN)


@needs_systemd
def test_units_are_valid(tmp_path: Path) -> None:
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", *installed(tmp_path)],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )

    assert (done.returncode, done.stdout + done.stderr) == (0, "")


@needs_systemd
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_restricts_access_to_the_host(unit: Path, tmp_path: Path) -> None:
    paths = dict(zip(UNITS, installed(tmp_path), strict=True))
    done = subprocess.run(
        ["systemd-analyze", "security", "--offline=yes", "--threshold=15", paths[unit]],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )

    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_passes_keys_as_credentials(unit: Path) -> None:
    is_server = unit.stem == "comlad-server"
    place, own = ("server", ["crl.pem"]) if is_server else ("%i", [])

    assert settings(unit)["LoadCredential"] == [
        f"{file}:/etc/comlad/{place}/{file}" for file in ("ca.pem", "cert.pem", "key.pem", *own)
    ]
    assert "--keys ${CREDENTIALS_DIRECTORY}" in settings(unit)["ExecStart"][0]


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_has_every_part_of_the_sandbox(unit: Path) -> None:
    """The score of systemd-analyze is a sum, which tolerates the loss of a single setting."""
    switches = [
        "DynamicUser",
        "NoNewPrivileges",
        "ProtectHome",
        "ProtectClock",
        "ProtectHostname",
        "ProtectKernelLogs",
        "ProtectKernelModules",
        "ProtectKernelTunables",
        "ProtectControlGroups",
        "PrivateTmp",
        "PrivateDevices",
        "PrivateUsers",
        "RestrictNamespaces",
        "RestrictRealtime",
        "RestrictSUIDSGID",
        "LockPersonality",
        "MemoryDenyWriteExecute",
        "RemoveIPC",
    ]
    expected = {name: ["yes"] for name in switches} | {
        "User": [],
        "ReadWritePaths": [],
        "CapabilityBoundingSet": [""],
        "AmbientCapabilities": [""],
        "ProtectSystem": ["strict"],
        "ProtectProc": ["invisible"],
        "KeyringMode": ["private"],
        "SystemCallArchitectures": ["native"],
        "SystemCallFilter": ["@system-service", "~@privileged @resources"],
        "UMask": ["0077"],
    }
    if unit.stem == "comlad-server":
        expected["RestrictAddressFamilies"] = ["AF_INET AF_INET6 AF_UNIX AF_NETLINK"]
        expected["StateDirectoryMode"] = ["0750"]
    else:
        expected["RestrictAddressFamilies"] = ["AF_INET AF_INET6 AF_UNIX"]
        expected["StateDirectory"] = ["comlad-%i"]  # one for each key
        expected["CacheDirectory"] = ["comlad-%i"]

    found = settings(unit)

    assert {name: found.get(name, []) for name in expected} == expected


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_restarts_a_killed_program_but_not_a_failed_one(unit: Path) -> None:
    (statuses,) = settings(unit)["RestartPreventExitStatus"]

    assert settings(unit)["Restart"] == ["on-failure"]
    assert {"1", "2"} <= set(statuses.split())


def test_a_failed_attack_is_not_restarted() -> None:
    (statuses,) = settings(SYSTEMD / "comlad-byzantine@.service")["RestartPreventExitStatus"]

    assert str(ATTACK_FAILED) in statuses.split()


@pytest.mark.parametrize("program", ["comlad-device", "comlad-byzantine"])
def test_devices_wait_for_the_next_run(program: str) -> None:
    assert " --keep-running " in settings(SYSTEMD / f"{program}@.service")["ExecStart"][0]


def test_a_restarted_server_resumes() -> None:
    assert " --resume" in settings(SYSTEMD / "comlad-server.service")["ExecStart"][0]


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_units_use_existing_options(unit: Path) -> None:
    (command,) = commands_in(settings(unit)["ExecStart"][0])

    assert not unknown_options(command)


@pytest.mark.parametrize("program", ["comlad-device", "comlad-byzantine"])
def test_devices_save_into_their_writable_directories(program: str) -> None:
    found = settings(SYSTEMD / f"{program}@.service")
    (state,) = found["StateDirectory"]
    (cache,) = found["CacheDirectory"]

    # systemd creates these directories below %S and %C, and keeps them across restarts.
    assert f"XDG_STATE_HOME=%S/{state}" in found["Environment"]
    assert f"COMLAD_CACHE=%C/{cache}" in found["Environment"]


def test_the_server_saves_into_its_writable_directory() -> None:
    found = settings(SYSTEMD / "comlad-server.service")
    (state,) = found["StateDirectory"]

    assert f" --out /var/lib/{state}/" in found["ExecStart"][0]
    # Accepted invitations are recorded below $XDG_STATE_HOME/comlad.
    assert state == "comlad"
    assert "XDG_STATE_HOME=%S" in found["Environment"]
