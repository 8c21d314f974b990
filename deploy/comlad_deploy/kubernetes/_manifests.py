"""Fill in the templates of the manifests, which keep their comments for whoever edits them."""

import json
import re
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from string import Template

from comlad.config import require, write_ids
from comlad.datasets import is_on_devices
from comlad.errors import ConfigError
from comlad.experiment import Command, Experiment, process_groups
from comlad.problems import NeuralNetwork
from comlad_deploy.files import write_bytes, write_text
from comlad_deploy.kubernetes._pod_files import VOLUME, PodFiles

_TEMPLATES = Path(__file__).with_name("templates")
_CLAIM = {"name": "data", "persistentVolumeClaim": {"claimName": "comlad-data", "readOnly": True}}


class _Template(Template):
    delimiter = "@"  # the shell has $


@dataclass(frozen=True, slots=True)
class Deployment:
    """An experiment in a cluster. Invalid fields raise ConfigError.

    Args:
        experiment: The experiment.
        namespace: Of all objects; a namespace has one run at a time.
        image: Of all pods; None: comlad with this version as its tag.
        data: The devices' own samples on the volume, with {device} in place of the id.
        files: Files that the experiment needs and does not name, such as imported modules.
    """

    experiment: Experiment
    namespace: str = "comlad"
    image: str | None = None
    data: str | None = None
    files: Sequence[Path] = ()

    def __post_init__(self) -> None:
        is_name = re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", self.namespace) is not None
        requirement = "must be up to 63 small letters, digits, and hyphens between them"
        require(is_name, "--namespace", self.namespace, requirement)
        if isinstance(self.experiment.attack, Command):
            raise ConfigError("[attack] command: must be a kind, since pods run comlad-byzantine")
        if not is_on_devices(self.experiment.problem):
            requirement = 'must be left out unless [problem] data = "devices"'
            require(self.data is None, "--data", self.data, requirement)
        elif (privacy := self.experiment.privacy) is not None and privacy.mode != "simulated":
            raise ConfigError(
                '[privacy] must have mode = "simulated" here: these pods keep no ledger, and one '
                "volume has the data of all; to protect it, each owner runs comlad-device --ledger"
            )
        elif "{device}" not in self.own_entry:
            raise ConfigError(
                f"--data {self.data or 'is missing'}: must begin with a file or directory of each "
                "device on the volume, such as 'device-{device}.csv'"
            )

    @property
    def own_entry(self) -> str:
        """The file or directory of the volume that has a device's own samples."""
        return re.split("[/:]", self.data or "")[0]


def write_manifests(deployment: Deployment, out: Path) -> str:
    """Write the manifests and the experiment's files; returns a text with the next commands.

    Raises:
        ConfigError: A file cannot be read or written, or is too large.
    """
    experiment = deployment.experiment
    files = PodFiles(experiment, deployment.files)
    groups = process_groups(experiment.devices, experiment.seed, per_process=1)
    honest, byzantine = ([device for (device,) in each] for each in groups)
    jobs = {name: ids for name, ids in (("devices", honest), ("byzantine", byzantine)) if ids}
    is_network = isinstance(experiment.problem, NeuralNetwork)
    paths = [f"files/{name}" for name in sorted(files.copied)]
    values = {
        "namespace": json.dumps(deployment.namespace),
        "image": json.dumps(deployment.image or f"comlad:{version('comlad')}"),
        "files": json.dumps(paths),
        "code": json.dumps([path for path in paths if path.endswith(".py")]),
        "secrets": "\n".join(f"devices comlad-{name} {_words(ids)}" for name, ids in jobs.items()),
        # Importing PyTorch alone takes 216 MiB.
        "server_request": "1Gi" if is_network else "256Mi",
        "server_limit": "4Gi" if is_network else "1Gi",
        "device_request": "512Mi" if is_network else "96Mi",
        "device_limit": "1Gi" if is_network else "256Mi",
        "mounts": _items(12, _mounts(files)),
        "volumes": _items(8, [_CLAIM] if files.on_volume else []),
    }
    for path in [*_TEMPLATES.glob("*.yaml"), _TEMPLATES / "secrets.sh"]:
        template, documents = _Template(path.read_text("utf-8")), [values]
        if path.name == "devices.yaml":
            documents = [values | _job(deployment, files, *job) for job in jobs.items()]
        write_text(out / path.name, "---\n".join(map(template.substitute, documents)))
    (out / "files").mkdir(exist_ok=True)
    for name, contents in files.copied.items():
        write_bytes(out / "files" / name, contents, 0o644)
    return _describe(deployment, files, byzantine, out)


def _job(deployment: Deployment, files: PodFiles, name: str, ids: Sequence[int]) -> dict[str, str]:
    """The values of devices.yaml for the Job "devices" or "byzantine"."""
    # Only attackers get the experiment, with its seed and data: some compute what all others send.
    attacks = name == "byzantine"
    options = ["--experiment=/etc/comlad/experiment.toml"] if attacks else []
    mounts = _mounts(files) if attacks else []
    volumes: list[object] = [_CLAIM] if mounts or deployment.data else []
    init_mounts, copy = [], ""
    if deployment.data is not None:
        own = {"name": "own", "mountPath": "/own"}
        options.append(f"--data=/own/{deployment.data}")
        if deployment.experiment.privacy is not None and not attacks:
            options.append("--simulate-privacy")
        mounts.append({**own, "readOnly": True})
        volumes.append({"name": "own", "emptyDir": {}})
        init_mounts = [own, {"name": "data", "mountPath": VOLUME, "readOnly": True}]
        parts = f"{VOLUME}/{deployment.own_entry}".split("{device}")
        copy = f"\n{' ' * 14}cp -R {'${device}'.join(map(shlex.quote, parts))} /own/"
    return {
        "job": f"comlad-{name}",
        "program": "comlad-byzantine" if attacks else "comlad-device",
        "config_map": "comlad-experiment" if attacks else "comlad-code",
        "count": str(len(ids)),
        "ids": _words(ids),
        "copy": copy,
        "options": _items(12, options),
        "init_mounts": _items(12, init_mounts),
        "mounts": _items(12, mounts),
        "volumes": _items(8, volumes),
    }


def _mounts(files: PodFiles) -> list[object]:
    """Mounts of only those files of the volume that the experiment names."""
    return [
        {"name": "data", "mountPath": f"{VOLUME}/{path}", "subPath": path, "readOnly": True}
        for path in sorted(files.on_volume)
    ]


def _items(indent: int, items: Iterable[object]) -> str:
    """Further items of a YAML list, to be appended to its last line. JSON is valid YAML."""
    return "".join(f"\n{' ' * indent}- {json.dumps(item)}" for item in items)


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
    if needed := ", ".join(filter(None, [*sorted(files.on_volume), deployment.own_entry])):
        lines.append(f"  kubectl apply -f {directory}/data.yaml  # then upload {needed}")
    return "\n".join([*lines, f"  kubectl apply --server-side -k {directory}"])
