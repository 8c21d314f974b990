"""The Kubernetes manifests are valid and agree with each other."""

import base64
import os
import re
import shlex
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import kubernetes_validate
import pytest
import yaml
from support.command_lines import commands_in, unknown_options
from support.expected_errors import raises
from support.notices import codes
from support.paths import ROOT
from support.simulated_rounds import simulate
from support.systems import needs_posix

from comlad.config.overrides import parse_overrides
from comlad.experiment.experiment import Experiment
from comlad.experiment.files import read_experiment_file
from comlad.links.table import Network
from comlad.rounds.roles import byzantine_devices
from comlad.version import __version__
from comlad_cli.main import main
from comlad_deploy.kubernetes import Deployment, sized_experiment, write_manifests
from comlad_server.setup.prepare import prepare

pytestmark = pytest.mark.central

PAGE = (ROOT / "docs/guides/schedulers.md").read_text("utf-8")
EXPERIMENT = sized_experiment(None, 10, 2)
ATTACKERS = sorted(byzantine_devices(EXPERIMENT.devices, EXPERIMENT.seed))
IDS = {"comlad-devices": sorted({*range(10)} - {*ATTACKERS}), "comlad-byzantine": ATTACKERS}


def objects_of(deployment: Deployment) -> dict[tuple[str, str], dict[str, Any]]:
    """The objects of all manifests by kind and name."""
    with TemporaryDirectory() as directory:
        write_manifests(deployment, Path(directory))
        return {
            (thing["kind"], thing.get("metadata", {}).get("name", "")): thing
            for file in sorted(Path(directory).glob("*.yaml"))
            for thing in yaml.load_all(file.read_text("utf-8"), yaml.CSafeLoader)
        }


OBJECTS = objects_of(Deployment(EXPERIMENT))
# These two are not in the schema of Kubernetes.
MONITOR = OBJECTS.pop(("PodMonitor", "comlad-server"))
KUSTOMIZATION = OBJECTS.pop(("Kustomization", ""))
SERVER = OBJECTS["StatefulSet", "comlad-server"]
DEVICES = OBJECTS["Job", "comlad-devices"]
BYZANTINE = OBJECTS["Job", "comlad-byzantine"]
PODS = {
    thing["metadata"]["name"]: thing["spec"]["template"] for thing in (SERVER, DEVICES, BYZANTINE)
}

needs_kubectl = pytest.mark.skipif(not shutil.which("kubectl"), reason="kubectl is not installed")


def containers(pod: dict[str, Any]) -> list[dict[str, Any]]:
    return [*pod["spec"].get("initContainers", []), *pod["spec"]["containers"]]


def scripts(value: object) -> Iterator[str]:
    """Every command line in a manifest, as a shell would read it."""
    if isinstance(value, dict):
        if "command" in value:
            words = [*value["command"], *value.get("args", [])]
            if words[:2] == ["sh", "-euc"]:  # a script, and the program that it starts, if any
                yield words[2]
                words = words[3:]
            yield shlex.join(words)
        for part in value.values():
            yield from scripts(part)
    elif isinstance(value, list):
        for part in value:
            yield from scripts(part)


def words_of(pod: dict[str, Any]) -> list[str]:
    main = pod["spec"]["containers"][0]
    (command,) = commands_in(shlex.join([main["command"][-1], *main["args"]]))
    return command


def option(pod: dict[str, Any], name: str) -> str:
    (value,) = (word.partition("=")[2] for word in words_of(pod) if word.startswith(f"{name}="))
    return value


@pytest.fixture
def written(tmp_path: Path) -> Path:
    """The command's output directory, with a namespace that YAML could mistake for a number."""
    main(["kubernetes", "--devices=10", "--byzantine=2", "--namespace=28", f"--out={tmp_path}/k"])
    return tmp_path / "k"


# The schema.


@pytest.mark.parametrize("name", OBJECTS, ids="-".join)
@pytest.mark.parametrize("release", ["1.29", kubernetes_validate.latest_version()])
def test_satisfies_the_schema(name: tuple[str, str], release: str) -> None:
    kubernetes_validate.validate(OBJECTS[name], release, strict=True)


def test_schema_rejects_a_misspelt_field() -> None:
    broken = {**DEVICES, "spec": {**DEVICES["spec"], "paralellism": 8}}

    with pytest.raises(kubernetes_validate.ValidationError, match="paralellism"):
        kubernetes_validate.validate(broken, kubernetes_validate.latest_version(), strict=True)


@pytest.mark.long
@needs_kubectl
def test_kustomize_builds_a_run_without_its_namespace(written: Path) -> None:
    built = list(yaml.safe_load_all(subprocess.check_output(["kubectl", "kustomize", written])))

    left_out = set(OBJECTS) - {(thing["kind"], thing["metadata"]["name"]) for thing in built}
    assert {name for _, name in left_out} == {"comlad", "comlad-data", "comlad-upload"}
    # The `written` fixture passes --namespace=28.
    assert {thing["metadata"]["namespace"] for thing in built} == {"28"}
    (config,) = (thing for thing in built if "experiment.toml" in thing.get("data", ()))
    (server,) = (thing for thing in built if thing["kind"] == "StatefulSet")
    mounted = server["spec"]["template"]["spec"]["volumes"][0]["configMap"]["name"]
    assert mounted == config["metadata"]["name"] != "comlad-experiment"


# Devices and their keys.


def test_the_two_jobs_have_all_devices_of_the_experiment() -> None:
    for job in (DEVICES, BYZANTINE):
        assert job["spec"]["completions"] == len(IDS[job["metadata"]["name"]])
        assert job["spec"]["completionMode"] == "Indexed"
        assert job["spec"]["parallelism"] == job["spec"]["completions"]


def test_byzantine_devices_read_the_servers_experiment() -> None:
    for pod in (PODS["comlad-server"], PODS["comlad-byzantine"]):
        assert option(pod, "--experiment") == "/etc/comlad/experiment.toml"
        (mount,) = (
            m for m in containers(pod)[-1]["volumeMounts"] if m["mountPath"] == "/etc/comlad"
        )
        (volume,) = (v for v in pod["spec"]["volumes"] if v["name"] == mount["name"])
        assert volume["configMap"]["name"] == "comlad-experiment"


@pytest.mark.parametrize("job", [DEVICES, BYZANTINE], ids=["honest", "byzantine"])
@needs_posix("runs a shell script")
def test_a_pod_gets_only_the_key_of_its_index(job: dict[str, Any], tmp_path: Path) -> None:
    spec = job["spec"]["template"]["spec"]
    (step,) = spec["initContainers"]
    everything = tmp_path / "all"
    own = tmp_path / "own"
    for index in range(job["spec"]["completions"]):
        shutil.rmtree(everything, ignore_errors=True)
        shutil.rmtree(own, ignore_errors=True)
        everything.mkdir()
        own.mkdir()
        (everything / "ca.pem").touch()
        for device in range(10):
            for file in ("cert.pem", "key.pem"):
                (everything / f"device-{device}.{file}").write_text(f"{device} {file}")
        script = step["args"][0].replace("/all/", f"{everything}/").replace("/keys/", f"{own}/")
        subprocess.run(
            [*step["command"], script],
            env={**os.environ, "JOB_COMPLETION_INDEX": str(index)},
            check=True,
        )

        device = IDS[job["metadata"]["name"]][index]
        assert {file.name for file in own.iterdir()} == {
            "ca.pem",
            "cert.pem",
            "key.pem",
            "device-id",
        }
        assert (own / "device-id").read_text() == f"{device}\n"
        assert (own / "key.pem").read_text() == f"{device} key.pem"
        assert (own / "key.pem").stat().st_mode & 0o777 == 0o600


@pytest.mark.long
@needs_kubectl
def test_secrets_have_the_keys_that_pods_mount(tmp_path: Path, written: Path) -> None:
    for directory in ("server", "watcher", *(f"device-{device}" for device in range(10)), "."):
        (tmp_path / directory).mkdir(exist_ok=True)
        for file in ("ca.pem", "ca.key", "cert.pem", "key.pem"):
            (tmp_path / directory / file).write_text(f"{directory} {file}")
        if directory != ".":
            (tmp_path / directory / "ca.key").unlink()

    done = subprocess.run(
        ["sh", written / "secrets.sh", tmp_path],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )

    secrets = {
        thing["metadata"]["name"]: thing for thing in yaml.safe_load_all(done.stdout) if thing
    }
    mounted = {
        volume["secret"]["secretName"]
        for pod in PODS.values()
        for volume in pod["spec"]["volumes"]
        if "secret" in volume
    }
    assert set(secrets) == mounted
    assert {thing["metadata"]["namespace"] for thing in secrets.values()} == {"28"}
    assert set(secrets["comlad-server"]["data"]) == {"ca.pem", "cert.pem", "key.pem"}
    for name, ids in IDS.items():
        files = {f"device-{i}.{file}" for i in ids for file in ("cert.pem", "key.pem")}
        assert set(secrets[name]["data"]) == {"ca.pem", *files}
    key = base64.b64decode(secrets["comlad-devices"]["data"]["device-9.key.pem"])
    assert key == b"device-9 key.pem"


def mounts_of(pod: dict[str, Any]) -> dict[str, set[str]]:
    """The mounts of each container as SOURCE:TARGET[:ro]; an emptyDir appears with its name."""
    sources = {}
    for volume in pod["spec"]["volumes"]:
        match volume:
            case {"secret": {"secretName": name, "defaultMode": 0o440}}:
                source = f"secret/{name}"
            case {"configMap": {"name": name}}:
                source = f"config/{name}"
            case {"persistentVolumeClaim": {"claimName": name}}:
                source = f"claim/{name}"
            case {"emptyDir": {"medium": "Memory"}, "name": name}:
                source = f"memory/{name}"
            case {"emptyDir": _, "name": name}:
                source = name
            case _:
                pytest.fail(f"unexpected volume: {volume}")
        sources[volume["name"]] = source

    def describe(mount: dict[str, Any]) -> str:
        source = Path(sources[mount["name"]], mount.get("subPath", "")).as_posix()
        mode = ":ro" if mount.get("readOnly") else ""
        return f"{source}:{mount['mountPath']}{mode}"

    return {each["name"]: set(map(describe, each["volumeMounts"])) for each in containers(pod)}


def script_experiment() -> Experiment:
    """Four devices that run a script, of which one attacks. The initial model is on the volume."""
    settings = [
        'problem={kind="script", initial="/data/t.safetensors"}',
        'devices.command=["true"]',
        "preset=fedavg",
        "aggregator.kind=median",
    ]
    return sized_experiment(None, 4, 1, parse_overrides(settings))


@pytest.mark.parametrize("own_data", [False, True])
def test_a_container_mounts_only_its_own_files(own_data: bool) -> None:
    objects = OBJECTS
    server = {
        "config/comlad-experiment:/etc/comlad:ro",
        "secret/comlad-server:/keys/server:ro",
        "secret/comlad-watcher:/keys/watcher:ro",
        "claim/comlad-results:/out",
        "tmp:/tmp",
    }
    init = {"memory/key:/keys"}
    device = {"memory/key:/keys:ro", "state:/state", "tmp:/tmp"}
    initial_model = set()
    if own_data:
        objects = objects_of(Deployment(script_experiment(), data="{device}.csv"))
        init |= {"claim/comlad-data:/data:ro", "own:/own"}
        device.add("own:/own:ro")
        initial_model.add("claim/comlad-data/t.safetensors:/data/t.safetensors:ro")

    mounts = {
        name: mounts_of(thing["spec"]["template"])
        for (kind, name), thing in objects.items()
        if kind in ("Job", "StatefulSet")
    }

    assert mounts == {
        "comlad-server": {"server": server | initial_model},
        "comlad-devices": {
            "key": {*init, "secret/comlad-devices:/all:ro"},
            "device": {*device, "config/comlad-code:/etc/comlad:ro"},
        },
        "comlad-byzantine": {
            "key": {*init, "secret/comlad-byzantine:/all:ro"},
            "device": {*device, *initial_model, "config/comlad-experiment:/etc/comlad:ro"},
        },
    }


@needs_posix("runs a shell script")
def test_a_secret_has_only_the_keys_of_its_pods(written: Path) -> None:
    script = 'kubectl() { echo "$@"; }\n' + (written / "secrets.sh").read_text("utf-8")
    expected = {"comlad-server": ["KEYS/server"], "comlad-watcher": ["KEYS/watcher"]}
    for name, ids in IDS.items():
        expected[name] = ["ca.pem=KEYS/ca.pem"]
        for device, file in product(ids, ("cert.pem", "key.pem")):
            expected[name].append(f"device-{device}.{file}=KEYS/device-{device}/{file}")

    output = subprocess.check_output(["sh", "-c", script, "secrets.sh", "KEYS"], text=True)

    commands = re.findall(r"create secret generic (\S+) (.*)", output)
    assert {name: re.findall(r"--from-file=(\S+)", rest) for name, rest in commands} == expected


# Ports, images, rights.


def test_ports_agree() -> None:
    ports = {
        port["name"]: port["containerPort"]
        for port in containers(PODS["comlad-server"])[0]["ports"]
    }
    service = {port["name"]: port for port in OBJECTS["Service", "comlad-server"]["spec"]["ports"]}

    assert {name: port["port"] for name, port in service.items()} == ports
    assert {name: port["targetPort"] for name, port in service.items()} == {
        name: name for name in ports
    }
    assert option(PODS["comlad-server"], "--listen") == f"0.0.0.0:{ports['training']}"
    assert option(PODS["comlad-server"], "--metrics") == f"0.0.0.0:{ports['metrics']}"
    for name in ("comlad-devices", "comlad-byzantine"):
        assert option(PODS[name], "--server") == f"comlad-server:{ports['training']}"
    assert ports[MONITOR["spec"]["podMetricsEndpoints"][0]["port"]] == 9464
    inward = OBJECTS["NetworkPolicy", "comlad-server"]["spec"]["ingress"]
    assert [rule["ports"][0]["port"] for rule in inward] == [ports["training"], ports["metrics"]]
    outward = OBJECTS["NetworkPolicy", "comlad-devices"]["spec"]["egress"]
    assert outward[0]["ports"][0]["port"] == ports["training"]


def test_selectors_match_the_right_pods() -> None:
    def found_by(selector: dict[str, str]) -> set[str]:
        return {
            name
            for name, pod in PODS.items()
            if selector.items() <= pod["metadata"]["labels"].items()
        }

    server = {"comlad-server"}
    devices = {"comlad-devices", "comlad-byzantine"}
    inward = OBJECTS["NetworkPolicy", "comlad-server"]["spec"]
    outward = OBJECTS["NetworkPolicy", "comlad-devices"]["spec"]
    assert found_by(OBJECTS["Service", "comlad-server"]["spec"]["selector"]) == server
    assert found_by(MONITOR["spec"]["selector"]["matchLabels"]) == server
    assert found_by(SERVER["spec"]["selector"]["matchLabels"]) == server
    assert found_by(inward["podSelector"]["matchLabels"]) == server
    assert found_by(inward["ingress"][0]["from"][0]["podSelector"]["matchLabels"]) == devices
    assert found_by(outward["podSelector"]["matchLabels"]) == devices
    assert found_by(outward["egress"][0]["to"][0]["podSelector"]["matchLabels"]) == server


def test_all_pods_run_one_image_with_minimal_rights() -> None:
    image = f"comlad:{__version__}"
    assert f"--tag {image} " in PAGE
    for pod in (*PODS.values(), OBJECTS["Pod", "comlad-upload"]):
        assert not pod["spec"].keys() & {"hostNetwork", "hostPID", "hostIPC"}
        assert pod["spec"]["automountServiceAccountToken"] is False
        assert pod["spec"]["securityContext"]["runAsNonRoot"] is True
        # The image runs as user and group 10001; see deploy/docker/Dockerfile.
        assert pod["spec"]["securityContext"]["runAsUser"] == 10001
        assert pod["spec"]["securityContext"]["runAsGroup"] == 10001
        assert pod["spec"]["securityContext"]["fsGroup"] == 10001
        assert pod["spec"]["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        for container in containers(pod):
            assert container["image"] == image
            if container["name"] != "upload":
                assert set(container["resources"]["limits"]) == {"cpu", "memory"}
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }


def test_the_namespace_admits_only_restricted_pods() -> None:
    labels = OBJECTS["Namespace", "comlad"]["metadata"]["labels"]

    assert labels["pod-security.kubernetes.io/enforce"] == "restricted"


def test_the_network_allows_only_training_metrics_and_dns() -> None:
    def pods(component: str | None = None) -> dict[str, Any]:
        labels = {"app.kubernetes.io/name": "comlad"}
        if component:
            labels["app.kubernetes.io/component"] = component
        return {"podSelector": {"matchLabels": labels}}

    def namespace(name: str) -> dict[str, Any]:
        return {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}}

    def port(number: int, protocol: str = "TCP") -> dict[str, Any]:
        return {"port": number, "protocol": protocol}

    dns = namespace("kube-system") | {"podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}
    to_server = [
        {"from": [pods("device")], "ports": [port(5757)]},
        {"from": [namespace("monitoring")], "ports": [port(9464)]},
    ]
    from_devices = [
        {"to": [pods("server")], "ports": [port(5757)]},
        {"to": [dns], "ports": [port(53, "UDP"), port(53)]},
    ]

    policies = [thing["spec"] for (kind, _), thing in OBJECTS.items() if kind == "NetworkPolicy"]

    assert policies == [
        pods() | {"policyTypes": ["Ingress", "Egress"]},  # denies everything else
        pods("server") | {"policyTypes": ["Ingress"], "ingress": to_server},
        pods("device") | {"policyTypes": ["Egress"], "egress": from_devices},
    ]
    assert "network-policy.yaml" in KUSTOMIZATION["resources"]
    assert OBJECTS["Service", "comlad-server"]["spec"]["type"] == "ClusterIP"


def test_every_program_uses_its_keys() -> None:
    keys = {words_of(pod)[0]: option(pod, "--keys") for pod in PODS.values()}

    assert keys == {
        "comlad-server": "/keys/server",
        "comlad-device": "/keys",
        "comlad-byzantine": "/keys",
    }


def test_a_single_server_resumes_from_its_volume() -> None:
    assert SERVER["spec"]["replicas"] == 1
    assert "--resume" in words_of(PODS["comlad-server"])
    assert option(PODS["comlad-server"], "--out").startswith("/out/")


# The programs.


def test_manifests_use_existing_options() -> None:
    text = [script for thing in OBJECTS.values() for script in scripts(thing)]
    commands = [command for script in text for command in commands_in(script)]

    assert {command[0] for command in commands} == {
        *("comlad", "comlad-server", "comlad-device", "comlad-byzantine")
    }
    for command in commands:
        assert not unknown_options(command), command


def test_omits_emulated_links_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    network = Network.from_table({"uplink": {"trace": "missing"}})

    write_manifests(Deployment(replace(EXPERIMENT, network=network)), tmp_path)

    assert "server-ignores-setting" in codes(caplog)
    assert "[network" not in (tmp_path / "files" / "experiment.toml").read_text("utf-8")


def test_written_experiment_is_the_same_and_runs(written: Path) -> None:
    experiment = read_experiment_file(written / "files" / "experiment.toml")

    assert experiment == EXPERIMENT
    assert next(simulate(prepare(experiment)))[1].skipped is None


def test_page_names_all_files(written: Path) -> None:
    first_section, _, _ = PAGE.partition("\n### ")
    named = re.findall(r"^\| `([\w.-]+)/?` ", first_section, re.MULTILINE)

    assert {*named, "kustomization.yaml"} == {file.name for file in written.iterdir()}


# Other experiments.


# The built-in example has a quorum of 8 of 10 devices. The scaled quorum is rounded down.
@pytest.mark.parametrize(("count", "quorum"), [(4, 3), (10, 8), (100, 80)])
def test_quorum_follows_the_number_of_devices(count: int, quorum: int) -> None:
    assert sized_experiment(None, count, 1).devices.quorum == quorum


def test_has_no_job_without_devices() -> None:
    assert ("Job", "comlad-byzantine") not in objects_of(Deployment(sized_experiment(None, 4, 0)))


def test_copies_files_and_gives_honest_devices_only_the_code(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("x,label\n1,0\n")
    (tmp_path / "module.py").touch()
    (tmp_path / "mine.py").write_text(
        "from comlad.algorithms.estimators import Plain\nclass Mine(Plain): ..."
    )
    settings = [f"problem.data={tmp_path}/a.csv", f"estimator.kind={tmp_path}/mine.py:Mine"]
    deployment = Deployment(
        sized_experiment(None, 4, 1, parse_overrides(settings)), files=[tmp_path / "module.py"]
    )

    write_manifests(deployment, tmp_path / "k")

    tables = tomllib.loads((tmp_path / "k/files/experiment.toml").read_text())
    everything, code = objects_of(deployment)["Kustomization", ""]["configMapGenerator"]
    assert (tables["problem"]["data"], tables["estimator"]["kind"]) == ("./a.csv", "./mine.py:Mine")
    assert code["files"] == ["files/mine.py", "files/module.py"]
    assert everything["files"] == ["files/a.csv", "files/experiment.toml", *code["files"]]
    assert PODS["comlad-devices"]["spec"]["volumes"][0]["configMap"]["name"] == code["name"]


def test_honest_devices_get_neither_the_validation_function_nor_its_samples(tmp_path: Path) -> None:
    for name in ("train.py", "samples.npz", "initial.safetensors"):
        (tmp_path / name).touch()
    (tmp_path / "secret.py").write_text("def loss(model): ...")
    (file := tmp_path / "experiment.toml").write_text(
        'rounds = 1\npreset = "validated-fedavg"\n'
        'devices = { count = 3, command = ["python", "train.py"] }\n'
        '[problem]\nkind = "script"\ninitial = "initial.safetensors"\n'
        'validation = "secret.py:loss"'
    )
    experiment = sized_experiment(file, None, None)
    deployment = Deployment(experiment, server_files=[tmp_path / "samples.npz"])

    write_manifests(deployment, tmp_path / "k")

    tables = tomllib.loads((tmp_path / "k/files/experiment.toml").read_text())
    everything, code = objects_of(deployment)["Kustomization", ""]["configMapGenerator"]
    assert tables["problem"]["validation"] == "./secret.py:loss"
    assert code["files"] == ["files/train.py"]
    assert {"files/secret.py", "files/samples.npz"} <= set(everything["files"])


def test_devices_run_the_script_with_its_files_and_their_own_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # a command from --set starts there
    for name in ("train.py", "options.yaml", "labels.json", "names.txt", "initial.safetensors"):
        (tmp_path / name).touch()
    (file := tmp_path / "experiment.toml").write_text(
        'rounds = 1\npreset = "fedavg"\nattack = { kind = "sign-flip" }\n'
        'problem = { kind = "script", initial = "initial.safetensors" }\n'
        'aggregator = { kind = "mean" }\n'
        'devices = { count = 3, byzantine = 1, files = ["names.txt"] }'
    )
    command = ['devices.command=["/bin/sh", "train.py", "--config", "options.yaml", "."]']
    experiment = sized_experiment(file, None, None, parse_overrides(command))

    objects = objects_of(Deployment(experiment, data="{device}", files=[tmp_path / "labels.json"]))

    _, code = objects["Kustomization", ""]["configMapGenerator"]
    names = ["labels.json", "names.txt", "options.yaml", "train.py"]
    assert code["files"] == [f"files/{name}" for name in names]
    for name in IDS:
        kubernetes_validate.validate(objects["Job", name], "1.29", strict=True)
        step, program = containers(objects["Job", name]["spec"]["template"])
        options, _, script = " ".join(program["args"]).partition(" -- ")
        assert script == "cluster-script /etc/comlad /bin/sh ./train.py --config ./options.yaml ."
        assert "--data" not in options
        assert "cp -R /data/${device}" in step["args"][0]
    with raises("missing", "devices.command"):
        Deployment(sized_experiment(file, None, None))


def test_no_program_mounts_the_data_of_other_devices() -> None:
    experiment = script_experiment()

    objects = objects_of(Deployment(experiment, data="site {device}/samples.csv"))

    for (kind, name), thing in objects.items():
        if kind in ("Job", "StatefulSet"):
            kubernetes_validate.validate(thing, "1.29", strict=True)
            *steps, program = containers(thing["spec"]["template"])
            mounted = [m.get("subPath") for m in program["volumeMounts"] if m["name"] == "data"]
            assert mounted == ([] if name == "comlad-devices" else ["t.safetensors"])
            assert all("cp -R '/data/site '${device}" in step["args"][0] for step in steps)
    with raises("invalid-value", "--data"):
        Deployment(experiment, data="all/{device}.csv")


@pytest.mark.parametrize(
    ("option", "error"),
    [
        ("--devices=1001", "1000"),  # a Secret holds the keys of 1,000 devices
        ("--byzantine=5", "byzantine"),
        ("--namespace=A b", "--namespace"),
        ("--data={device}.csv", "--data"),
        ("--file=large.csv", "/data/large.csv"),
        ("--file=experiment.toml", "experiment.toml"),
        ("--file=missing.py", "missing.py"),
    ],
)
def test_writes_nothing_that_cannot_run(
    option: str,
    error: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("large.csv").write_bytes(bytes(10**6))
    Path("experiment.toml").touch()

    with pytest.raises(SystemExit, match="2"):
        main(["kubernetes", option])

    assert error in capsys.readouterr().err
    assert not Path("kubernetes").exists()


@needs_posix("filter programs")
def test_only_attackers_get_the_files_of_a_filter(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/flip").touch(mode=0o755)
    (tmp_path / "rule.py").touch()
    table = f"kind='filter', command=['bin/flip', 'rule.py', '-v'], directory='{tmp_path}'"
    deployment = Deployment(sized_experiment(None, 10, 2, parse_overrides([f"attack={{{table}}}"])))

    write_manifests(deployment, tmp_path / "out")

    objects = objects_of(deployment)
    for_attackers, for_honest = objects["Kustomization", ""]["configMapGenerator"]
    assert for_attackers["files"] == ["files/experiment.toml", "files/flip", "files/rule.py"]
    assert for_honest["files"] == []
    attack = tomllib.loads((tmp_path / "out/files/experiment.toml").read_text("utf-8"))["attack"]
    assert attack["command"] == ["./flip", "./rule.py", "-v"]
    assert "directory" not in attack
    files, *_ = objects["Job", "comlad-byzantine"]["spec"]["template"]["spec"]["volumes"]
    assert files["configMap"]["defaultMode"] == 0o555


@needs_posix("filter programs")
def test_a_filter_in_the_home_directory_comes_from_the_image(tmp_path: Path) -> None:
    attack = parse_overrides(["attack={kind='filter', command=['~/flip']}"])

    write_manifests(Deployment(sized_experiment(None, 10, 2, attack)), tmp_path)

    tables = tomllib.loads((tmp_path / "files/experiment.toml").read_text("utf-8"))
    assert tables["attack"]["command"] == ["~/flip"]


@needs_posix("filter programs")
def test_refuses_a_filter_that_has_not_been_built(tmp_path: Path) -> None:
    experiment = sized_experiment(
        None, 10, 2, parse_overrides(["attack={kind='filter', command=['./flip']}"])
    )

    with raises("unavailable", "attack.command"):
        write_manifests(Deployment(experiment), tmp_path)
