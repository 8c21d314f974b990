"""The guides' overrides that give Compose, Kubernetes and systemd a GPU. No test runs them."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import kubernetes_validate
import pytest
import yaml
from support.document_text import code_blocks, files_in, read_page
from support.paths import ROOT

from comlad_cli.main import main

DEPLOY = ROOT / "deploy"
SCHEDULERS = read_page("docs/guides/schedulers.md")

pytestmark = pytest.mark.long


def output_of(*command: str | Path, directory: Path) -> str:
    """The output of a command that must succeed without a warning."""
    if not shutil.which(command[0]):
        pytest.skip(f"{command[0]} is not installed")
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_compose_reserves_a_different_gpu_for_each_device(tmp_path: Path) -> None:
    files = files_in(read_page("docs/guides/docker-compose.md"))
    (tmp_path / "compose.override.yaml").write_text(files["compose.override.yaml"])
    for name in ("compose.yaml", ".env"):
        shutil.copy(DEPLOY / "compose" / name, tmp_path)
    compose = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
    if shutil.which(compose[0]) and subprocess.call([*compose, "version"]) != 0:
        pytest.skip("Docker is installed without Compose")

    services = yaml.safe_load(output_of(*compose, "config", directory=tmp_path))["services"]

    for gpu in ("0", "1"):
        service = services[f"device-{gpu}"]
        (reserved,) = service["deploy"]["resources"]["reservations"]["devices"]
        assert reserved == {"driver": "nvidia", "device_ids": [gpu], "capabilities": ["gpu"]}
        assert service["read_only"]


def test_each_device_pod_requests_a_gpu(tmp_path: Path) -> None:
    main(["kubernetes", "--devices=10", "--byzantine=2", f"--out={tmp_path / 'kubernetes'}"])
    (tmp_path / "kustomization.yaml").write_text(files_in(SCHEDULERS)["kustomization.yaml"])

    built = yaml.safe_load_all(output_of("kubectl", "kustomize", directory=tmp_path))

    honest, byzantine = (thing for thing in built if thing["kind"] == "Job")
    for job in (honest, byzantine):
        kubernetes_validate.validate(job, "1.29", strict=True)
        (container,) = job["spec"]["template"]["spec"]["containers"]
        assert container["resources"]["limits"]["nvidia.com/gpu"] == "1"


def test_systemd_lifts_only_the_restrictions_that_block_cuda(tmp_path: Path) -> None:
    unit = tmp_path / "comlad-device@honest.service"
    text = (DEPLOY / "systemd/comlad-device@.service").read_text("utf-8")
    unit.write_text(text.replace("/opt/comlad/bin", str(Path(sys.executable).parent)))

    def restrictions() -> dict[str, bool]:
        review = ("systemd-analyze", "security", "--offline=yes", "--json=short", str(unit))
        rows = json.loads(output_of(*review, directory=tmp_path))
        return {row["name"]: row["set"] for row in rows}

    before = restrictions()
    (override,) = code_blocks(SCHEDULERS, "ini")
    (tmp_path / f"{unit.name}.d").mkdir()
    (tmp_path / f"{unit.name}.d/override.conf").write_text(override)
    after = restrictions()

    assert output_of("systemd-analyze", "verify", "--man=no", unit, directory=tmp_path) == ""
    lifted = {name for name in before if before[name] and not after[name]}
    assert lifted == {"PrivateDevices=", "MemoryDenyWriteExecute=", "SystemCallFilter=~@resources"}
