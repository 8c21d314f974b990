"""Whole runs of a project with several files. A script replaces ssh, and the hosts are local."""

import os
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import read_rounds, run_comlad, summary_in
from support.local_hosts import Laptop

import comlad
from comlad_deploy.hosts.bundles import Packer

pytestmark = pytest.mark.integration

SCRIPT = """
import importlib, json, os, pathlib, signal, sys
import numpy, comlad

sys.path.append(str(pathlib.Path(__file__).parent / "src"))
rate = importlib.import_module("rates").RATE
config = json.load(open("config.json"))
weights = pathlib.Path("base.bin").read_bytes()
found = pathlib.Path(__file__).with_name("found.json")
found.write_text(json.dumps({"files": sorted(os.listdir()), "base": len(weights)}))
pathlib.Path("base.bin").write_bytes(weights + b"changed")

model = {"w": numpy.zeros(30)}
state = {"momentum": numpy.zeros(30)}
with comlad.join(model, state=state) as run:
    for round in run:
        crashes = pathlib.Path("crashes")
        count = len(crashes.read_text()) if crashes.exists() else 0
        if (run.device, round.number) == (1, 2) and count < config["crashes"]:
            crashes.write_text("x" * (count + 1))
            os.kill(os.getpid(), signal.SIGKILL)
        state["momentum"] = 0.9 * state["momentum"] + 1 + run.device - model["w"]
        if round.number != config.get("idle_round"):
            model["w"] += rate * state["momentum"]
        round.send()
"""
FILES = ["config.json", "base.bin", "src"]
BASE_BYTES = 2**20


@pytest.fixture
def tables(laptop: Laptop) -> dict[str, Any]:
    """An experiment whose rounds need all three devices."""
    project = laptop.directory
    (project / "train.py").write_text(SCRIPT)
    (project / "config.json").write_text('{"crashes": 0}')
    (project / "base.bin").write_bytes(os.urandom(BASE_BYTES))
    (project / "src").mkdir()
    (project / "src/rates.py").write_text("RATE = 0.1")
    comlad.save_initial({"w": np.zeros(30)}, project / "initial.safetensors")
    return {
        "name": "project",
        "rounds": 4,
        "devices": {"count": 3, "tolerate": 1, "command": ["python", "train.py"], "files": FILES},
        "problem": {"kind": "script", "initial": "initial.safetensors"},
        "aggregator": {"kind": "median"},
        "step": {"learning_rate": 1.0},
    }


def output_directory(laptop: Laptop, host: str) -> Path:
    run_id = summary_in(laptop.out)["run_id"]
    return laptop.directory / f"comlad/runs/{run_id[:12]}-{host}" / laptop.directory.name


def uploaded_bytes(laptop: Laptop) -> int:
    return int(summary_in(laptop.out)["hosts"][0]["uploaded"]["setup"])


def notices(laptop: Laptop, code: str) -> list[dict[str, Any]]:
    return [notice for notice in summary_in(laptop.out)["notices"] if notice["code"] == code]


def preinstall_comlad(laptop: Laptop) -> None:
    """Link this checkout into the hosts' cache. Compiling a copy would take several seconds."""
    bundle = Packer().comlad
    directory = laptop.directory / "comlad/bundles" / bundle.name
    (directory / "bin").mkdir(parents=True)
    for name, file in bundle.files.items():
        package, _, path = name.partition("/")
        if isinstance(file, bytes):  # a wrapper of the host's Python
            (directory / name).write_bytes(file)
            (directory / name).chmod(0o755)
        elif path == "__init__.py":
            (directory / package).symlink_to(file.parent)


def test_a_project_survives_a_crash_and_a_stalled_host_and_reports_its_warnings(
    laptop: Laptop, tables: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(laptop.directory))
    preinstall_comlad(laptop)
    laptop.hosts = "c,a"  # host a runs device 1
    laptop.set_fault("c", "stalled")
    tables["devices"] |= {"count": 2, "tolerate": 0, "quorum": 1}
    (laptop.directory / "config.json").write_text('{"crashes": 1, "idle_round": 1}')

    done = laptop.run_patiently(tables)

    assert done.returncode == 0, done.stderr
    assert [record["missing"] for record in read_rounds(laptop.out)] == [[0]] * 4
    # The launcher has not waited for the login to time out, which would be a different warning.
    assert "lost c with device 0 (the run ended before its setup)" in done.stderr

    (crash,) = notices(laptop, "host-process-failed")
    assert crash["text"].startswith('a reports "device 1 failed: the script was killed by SIGKILL')
    (idle,) = (each for each in notices(laptop, "host-device-warning") if 1 in each["devices"])
    assert idle["text"].startswith("weights-unchanged: a reports")
    assert (done.stdout + done.stderr).count("weights-unchanged") == 1

    # The unchanged copies are gone, so only the script's own files remain.
    directory = output_directory(laptop, "a")
    assert f'a: the script\'s own output files stay in "{directory}"' in done.stderr
    assert sorted(os.listdir(directory)) == ["base.bin", "crashes", "found.json"]


@pytest.mark.long
def test_a_second_run_gets_only_the_edit_and_nothing_from_the_first_run(
    laptop: Laptop, tables: dict[str, Any]
) -> None:
    tables["devices"] |= {"count": 1, "tolerate": 0}
    command = [*laptop.arguments("run", tables), f"--hosts=a={sys.executable}", "--overwrite"]
    first = run_comlad(*command, env=laptop.environment)
    first_bytes = uploaded_bytes(laptop)
    first_view = (output_directory(laptop, "a") / "found.json").read_text()
    (laptop.directory / "src/rates.py").write_text("RATE = 0.2")

    second = run_comlad(*command, env=laptop.environment)

    assert "sending base.bin, config.json, rates.py, train.py" in first.stderr
    assert "sending rates.py (" in second.stderr
    assert uploaded_bytes(laptop) < first_bytes / 100
    assert (output_directory(laptop, "a") / "found.json").read_text() == first_view
    assert f'"base": {BASE_BYTES}' in first_view


@pytest.mark.long
def test_a_run_stops_for_a_script_that_stays_down_and_resumes_to_the_same_model(
    laptop: Laptop, tables: dict[str, Any]
) -> None:
    assert laptop.run("run", tables).returncode == 0
    undisturbed = summary_in(laptop.out)["model_sha256"]
    (laptop.directory / "config.json").write_text('{"crashes": 4}')

    stopped = laptop.run("run", tables, "--overwrite")

    assert stopped.returncode == 1
    assert '\n  b: "device 1 failed: the script was killed by SIGKILL' in stopped.stderr
    assert len(notices(laptop, "host-process-failed")) == 1  # all four crashes are of one kind

    assert "add --resume" in stopped.stderr
    resumed = laptop.run("run", tables, "--resume")

    assert resumed.returncode == 0, resumed.stderr
    assert summary_in(laptop.out)["model_sha256"] == undisturbed


@pytest.mark.long
def test_a_missing_file_gives_the_exception_and_the_setting(
    laptop: Laptop, tables: dict[str, Any]
) -> None:
    tables["devices"]["files"] = ["src"]

    done = laptop.run("run", tables)

    assert done.returncode == 1
    assert "FileNotFoundError: [Errno 2] No such file or directory: 'config.json'" in done.stderr
    assert (done.stdout + done.stderr).count("FileNotFoundError") == done.stderr.count(': "device ')
    assert done.stderr.count("need in devices.files") == 1


@pytest.mark.long
@pytest.mark.parametrize("torch", [None, "raise OSError('no libcuda')"])
def test_a_host_without_a_working_pytorch_gets_no_files(
    laptop: Laptop, tables: dict[str, Any], torch: str | None
) -> None:
    (laptop.directory / "train.py").write_text("import torch")
    packages = laptop.directory / "packages"
    packages.mkdir()
    if torch is None:
        (packages / "sitecustomize.py").write_text("import sys; sys.modules['torch'] = None")
    else:
        (packages / "torch.py").write_text(torch)
    ssh = laptop.directory / "ssh"
    ssh.write_text(ssh.read_text().replace("exec ", f"PYTHONPATH={packages}:$PYTHONPATH exec "))

    done = laptop.run("run", tables)

    assert done.returncode == 2
    assert "it cannot import torch" in done.stderr
    assert "base.bin" not in done.stderr
