"""The commands that prepare a multi-host deployment: keys, compose, kubernetes and split."""

from pathlib import Path

from comlad_lab.commands._command import JSON, Command, flag, option

_DEVICES = option("--devices", "N", "number of devices", type=int, required=True)

KEYS = Command(
    "keys",
    "comlad_deploy.keys:manage_keys",
    "create or revoke mTLS certificates",
    "Create a certificate authority, and a key and certificate for the server, each device and the "
    "watcher (comlad watch). Each gets its own directory, which you copy to its host. Running the "
    "command again creates only the missing certificates.",
    [
        option("directory", "DIR", "directory for the certificates", type=Path),
        option("--devices", "N", "number of devices; required to create certificates", type=int),
        option(
            "--group",
            "I-J",
            "devices that share a certificate, such as 0-4; may be repeated",
            dest="groups",
            action="append",
        ),
        option("--days", "D", "days until the certificates expire", type=int, default=365),
        flag("--renew", "replace all certificates except the authority's"),
        option(
            "--revoke",
            "I[,J-K]|watcher",
            "revoke the certificates of devices, such as 3 or 0,4-6, or of the watcher; add "
            "--devices to issue new ones",
        ),
        JSON,
    ],
)

COMPOSE = Command(
    "compose",
    "comlad_deploy.compose:write_compose",
    "write a Docker Compose file for a server and N devices",
    "Write a Docker Compose file with containers for the server, the devices, certificate creation "
    "and the report. Use it together with the other files in deploy/compose.",
    [
        _DEVICES,
        flag("--own-data", 'give each device its own data volume, for data = "devices"'),
        option("--out", "FILE", "output file (default: stdout)", type=Path),
    ],
)

KUBERNETES = Command(
    "kubernetes",
    "comlad_deploy.kubernetes:write_kubernetes",
    "write Kubernetes manifests for a server and N devices",
    "Write a directory with the experiment, its files, and manifests for a server and one pod per "
    "device. Prints the commands that start the run.",
    [
        option("--devices", "N", "override the device count; the quorum scales with it", type=int),
        option("--byzantine", "B", "override the number of Byzantine devices", type=int),
        option("--experiment", "FILE", "experiment file (default: Com-LAD on digits)", type=Path),
        option("--set", "TABLE.KEY=VALUE", "override a setting; may be repeated", action="append"),
        option("--namespace", "NAME", "Kubernetes namespace", default="comlad"),
        option("--image", "NAME:TAG", "container image of all pods (default: comlad:VERSION)"),
        option("--data", "DATA", "local data on the comlad-data volume, like device-{device}.csv"),
        option(
            "--file",
            "FILE",
            "extra file to include, such as a module that the experiment imports; may be repeated",
            dest="files",
            type=Path,
            action="append",
        ),
        option("--out", "DIR", "output directory", type=Path, default=Path("kubernetes")),
    ],
    settings=None,
)

SPLIT = Command(
    "split",
    "comlad_lab.split:split_data",
    "split a dataset into one file per device",
    'Write one file per device and a held-out file for the server, for use with data = "devices". '
    "By default the split is non-IID (split=dirichlet, alpha=0.5). Prints the class counts.",
    [
        option("data", "DATA", "a dataset name such as breast-cancer, or a file such as data.csv"),
        _DEVICES,
        option(
            "--set",
            "KEY=VALUE",
            "a data option of [problem], such as label, held_out, split=iid, 'sizes=[188,60,35]' "
            "or data_seed=1; may be repeated",
            action="append",
        ),
        option("--out", "DIR", "output directory", type=Path, default=Path()),
        flag("--overwrite", "replace existing files"),
    ],
    settings={"seed": "data_seed", **{f"problem.{x}": x for x in ("split", "label", "held_out")}},
)
