"""Render the Kubernetes manifests from templates, whose comments help users to edit them."""

import json
import logging
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

from comlad.config import require, write_ids
from comlad.datasets import is_on_devices
from comlad.engine import process_groups
from comlad.errors import ConfigError
from comlad.experiment import Experiment
from comlad.problems import NeuralNetwork
from comlad_deploy.files import write_generated_file
from comlad_deploy.kubernetes._pod_files import VOLUME, PodFiles, sized_experiment
from comlad_deploy.templates import TEMPLATES, Values, render

logger = logging.getLogger(__name__)

_CLAIM = {"name": "data", "persistentVolumeClaim": {"claimName": "comlad-data", "readOnly": True}}


@dataclass(frozen=True, slots=True)
class Deployment:
    """An experiment and the settings for running it in a Kubernetes cluster.

    Args:
        data: The path of each device's local data on the volume, with {device} for its ID.
        files: Additional files that the experiment needs, such as imported modules.
    """

    experiment: Experiment
    namespace: str = "comlad"
    image: str | None = None
    data: str | None = None
    files: Sequence[Path] = ()

    def __post_init__(self) -> None:
        is_name = re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", self.namespace) is not None
        hint = "use at most 63 lowercase letters, digits and inner hyphens"
        require(is_name, "--namespace", self.namespace, "must be a valid Kubernetes name", hint)
        self.experiment.check_compatibility("kubernetes")
        if self.experiment.network is not None:
            logger.warning("the manifests omit [network]; use comlad run to emulate its links")
        has_script, needs_data = (
            self.experiment.uses_scripts,
            is_on_devices(self.experiment.problem),
        )
        if has_script and self.experiment.devices.command is None:
            message = 'the pods need a script; set devices.command = ["python", "train.py"]'
            raise ConfigError(message, key="devices.command", code="missing")
        if self.data is not None and not (needs_data or has_script):
            message = '--data requires [problem] data = "devices" or a training script'
            raise ConfigError(message, key="--data", code="conflict")
        if (needs_data or self.data is not None) and "{device}" not in self.data_entry:
            message = (
                "the first component of the --data path must contain {device}, as in "
                "'device-{device}.csv' or 'site-{device}/samples.csv'"
            )
            raise ConfigError(message, key="--data")

    @property
    def data_entry(self) -> str:
        """The top-level file or directory on the volume that holds a device's local data."""
        return re.split("[/:]", self.data or "")[0]


def write_kubernetes(
    experiment: Path | None,
    devices: int | None,
    byzantine: int | None,
    assignments: Sequence[str],
    out: Path,
    **options: Any,
) -> str:
    sized = sized_experiment(experiment, devices, byzantine, assignments)
    return write_manifests(Deployment(sized, **options), out)


def write_manifests(deployment: Deployment, out: Path) -> str:
    """Write the manifests and the experiment's files; return the commands that start the run."""
    experiment = deployment.experiment
    files = PodFiles(experiment, deployment.files)
    groups = process_groups(experiment.devices, experiment.seed, per_process=1)
    honest, byzantine = ([device for (device,) in each] for each in groups)
    jobs = {name: ids for name, ids in (("devices", honest), ("byzantine", byzantine)) if ids}
    is_network = isinstance(experiment.problem, NeuralNetwork) or experiment.uses_scripts
    values: Values = {
        "namespace": json.dumps(deployment.namespace),
        "image": json.dumps(deployment.image or f"comlad:{version('comlad')}"),
        "files": json.dumps([f"files/{name}" for name in sorted(files.copied)]),
        "code": json.dumps([f"files/{name}" for name in sorted(files.code)]),
        "secrets": [f"devices comlad-{name} {_words(ids)}" for name, ids in jobs.items()],
        # Importing PyTorch alone takes 216 MiB.
        "server_request": "1Gi" if is_network else "256Mi",
        "server_limit": "4Gi" if is_network else "1Gi",
        "device_request": "512Mi" if is_network else "96Mi",
        "device_limit": "1Gi" if is_network else "256Mi",
        "mounts": _yaml(_mounts(files)),
        "volumes": _yaml([_CLAIM] if files.on_volume else []),
    }
    for path in (TEMPLATES / "kubernetes").iterdir():
        documents = [values]
        if path.name == "devices.yaml":
            documents = [values | _job(deployment, files, *job) for job in jobs.items()]
        text = "---\n".join(f"{render(path, each)}\n" for each in documents)
        write_generated_file(out / path.name, text)
    for name, contents in files.copied.items():
        write_generated_file(out / "files" / name, contents)
    return _describe(deployment, files, byzantine, out)


def _job(deployment: Deployment, files: PodFiles, name: str, ids: Sequence[int]) -> Values:
    """The template values of devices.yaml for the Job "devices" or "byzantine"."""
    # Only attackers get the experiment's seed and data, which omniscient attacks need.
    attacks = name == "byzantine"
    options = ["--experiment=/etc/comlad/experiment.toml"] if attacks else []
    mounts = _mounts(files) if attacks else []
    volumes: list[object] = [_CLAIM] if mounts or deployment.data else []
    init_mounts, own_data = [], []
    if deployment.data is not None:
        own = {"name": "own", "mountPath": "/own"}
        if not files.command:  # a script reads its data itself
            options.append(f"--data=/own/{deployment.data}")
        if deployment.experiment.privacy is not None and not attacks:
            options.append("--simulate-privacy")
        mounts.append({**own, "readOnly": True})
        volumes.append({"name": "own", "emptyDir": {}})
        init_mounts = [own, {"name": "data", "mountPath": VOLUME, "readOnly": True}]
        parts = f"{VOLUME}/{deployment.data_entry}".split("{device}")
        own_data = ["${device}".join(map(shlex.quote, parts))]
    if files.command:
        options += ["--", "cluster-script", "/etc/comlad", *files.command]
    return {
        "job": f"comlad-{name}",
        "program": "comlad-byzantine" if attacks else "comlad-device",
        "config_map": "comlad-experiment" if attacks else "comlad-code",
        "count": str(len(ids)),
        "ids": _words(ids),
        "own_data": own_data,
        "options": _yaml(options),
        "init_mounts": _yaml(init_mounts),
        "mounts": _yaml(mounts),
        "volumes": _yaml(volumes),
    }


def _mounts(files: PodFiles) -> list[object]:
    """Mount only the files that the experiment refers to, not the whole volume."""
    return [
        {"name": "data", "mountPath": f"{VOLUME}/{path}", "subPath": path, "readOnly": True}
        for path in sorted(files.on_volume)
    ]


def _yaml(items: Sequence[object]) -> list[str]:
    return [json.dumps(item) for item in items]  # JSON is valid YAML


def _words(ids: Sequence[int]) -> str:
    return " ".join(map(str, ids))


def _describe(deployment: Deployment, files: PodFiles, byzantine: Sequence[int], out: Path) -> str:
    devices, directory = deployment.experiment.devices, shlex.quote(str(out))
    lines = [
        f"{out}: {devices.count} devices in the namespace {deployment.namespace}; "
        f"Byzantine: {write_ids(byzantine) or 'none'}; quorum: {devices.quorum or 'not set'}",
        f"  comlad keys keys --devices {devices.count}",
        f"  kubectl apply -f {directory}/namespace.yaml",
        f"  sh {directory}/secrets.sh keys | kubectl apply --server-side -f -",
    ]
    if needed := ", ".join(filter(None, [*sorted(files.on_volume), deployment.data_entry])):
        lines.append(f"  kubectl apply -f {directory}/data.yaml  # then upload {needed}")
    return "\n".join([*lines, f"  kubectl apply --server-side -k {directory}"])
