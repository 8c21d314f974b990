"""One PyTorch script keeps its weights and files with local processes, SSH hosts and Compose."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import version
from pathlib import Path
from threading import Thread

import pytest
from support.cluster import run_comlad, summary_in
from support.compose_demo import IMAGE, run_demo
from support.host_environments import create_environment
from support.paths import SCRIPTS
from support.ssh_hosts import Bed

# With PyPI's CUDA build of PyTorch, the image has 6.6 GB, and the test can take 30 minutes.
pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600)]

SCRIPT = SCRIPTS / "pretrained_script.py"
DEVICES = 3
ROUNDS = 4
# Every round waits for all devices, so the crash does not change the model.
EXPERIMENT = f"""
rounds = {ROUNDS}
preset = "fedavg"
problem = {{ kind = "script" }}
evaluation = {{ every = 1 }}

[devices]
count = {DEVICES}
quorum = {DEVICES}
too_few = "wait"
command = ["python", "train.py"]
files = ["pretrained.pt", "logs"]
"""


def test_a_script_keeps_its_weights_and_its_files(bed: Bed, tmp_path: Path) -> None:
    project = bed.laptop.home / "project"
    create_project(project)

    failed = run_comlad("run", "experiment.toml", "--out=out/local", cwd=project)
    resumed = run_comlad("run", "experiment.toml", "--out=out/local", "--resume", cwd=project)
    assert failed.returncode == 1, failed.stderr  # nothing restarts a local script
    assert resumed.returncode == 0, resumed.stderr
    check_results(project, project / "out/local")

    for host in bed.hosts:
        create_environment(host, ["torch"])
    hosts = ",".join(f"{host.name}=~/venv" for host in bed.hosts)
    options = ["--hosts", hosts, "--out", project / "out/hosts"]
    done = bed.laptop.comlad("run", project / "experiment.toml", *options)
    assert done.returncode == 0, done.stderr
    check_results(project, project / "out/hosts", hosts=bed)

    log_before = (project / "logs/train.log").read_text()
    out = tmp_path / "compose"
    out.mkdir()
    with torch_requirement() as packages:
        experiment = str(project / "experiment.toml")
        run_demo(out, EXPERIMENT=experiment, PACKAGES=packages, COMLAD_IMAGE=f"{IMAGE}-torch")
    check_results(project, out / "run")
    assert (project / "logs/train.log").read_text() == log_before
    (restarted_log,) = out.glob("run/files/*/device-0-workdir/**/train.log")
    assert restarted_log.read_text() == log_before + 2 * "started\n"


def create_project(project: Path) -> None:
    import torch
    from support.scripts.pretrained_script import TiedModel

    (project / "logs").mkdir(parents=True)
    (project / "logs/train.log").write_text("an earlier run\n")
    (project / "experiment.toml").write_text(EXPERIMENT)
    shutil.copy(SCRIPT, project / "train.py")
    torch.manual_seed(0)
    torch.save(TiedModel().state_dict(), project / "pretrained.pt")


def check_results(project: Path, out: Path, hosts: Bed | None = None) -> None:
    import torch
    from safetensors.torch import load_file
    from support.scripts.pretrained_script import CRASH_ROUND, TiedModel

    model = TiedModel()
    model.load_state_dict(load_file(out / "model.safetensors"), strict=True)
    torch.testing.assert_close(model.state_dict(), fedavg_by_hand(project))

    named = summary_in(out)["device_directories"]
    folders = [local_path(named[str(device)], hosts) for device in range(DEVICES)]
    for device, folder in enumerate(folders):
        assert torch.load(folder / "checkpoint.pt") == {"device": device, "round": ROUNDS - 1}
        torch.testing.assert_close(torch.load(folder / "last.pt"), model.state_dict())
    assert (folders[0] / "crashed").read_text() == f"after round {CRASH_ROUND - 1}"


def local_path(name: str, hosts: Bed | None) -> Path:
    if hosts is None:
        return Path(name)
    host, _, path = name.partition(":/")
    return hosts[host].directory / path


def fedavg_by_hand(project: Path) -> dict[str, object]:
    import torch
    from support.scripts.pretrained_script import TiedModel, train_step

    weights = torch.load(project / "pretrained.pt")
    for _ in range(ROUNDS):
        trained = []
        for device in range(DEVICES):
            model = TiedModel()
            model.load_state_dict(weights)
            train_step(model, device)
            trained.append(model.state_dict())
        weights = {name: sum(each[name] for each in trained) / DEVICES for name in weights}
    return dict(weights)


@contextmanager
def torch_requirement() -> Iterator[str]:
    """Yield the arguments with which pip installs this environment's PyTorch in an image.

    A directory in PIP_FIND_LINKS is served to the build. PIP_EXTRA_INDEX_URL reaches it anyway.
    """
    requirement = f"torch=={version('torch')}"  # PyPI lacks the suffix of `torch.__version__`
    wheels = os.environ.get("PIP_FIND_LINKS", "")
    if not os.path.isdir(wheels):
        yield requirement
        return

    handler = partial(SimpleHTTPRequestHandler, directory=wheels)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever).start()
        try:
            yield f"{requirement} --find-links=http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()
