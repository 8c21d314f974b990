"""The command lines of the programs: invalid input, failing runs, and the size of a device."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from importlib.metadata import distribution
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest
from packaging.requirements import Requirement
from support.cluster import (
    PATIENCE_S,
    SMALL,
    run_comlad,
    running,
    serving,
    summary_in,
    write_experiment_file,
)
from support.paths import SCRIPTS

from comlad_cli.main import main as deploy
from comlad_deploy.local import module_command
from comlad_device.byzantine import main as byzantine
from comlad_device.cli import main as device
from comlad_server.cli import main as server
from comlad_server.network.training_run import TrainingRun

pytestmark = pytest.mark.integration

Refusal = Callable[..., str]
ENGINES = ["inprocess", pytest.param("processes", marks=pytest.mark.long)]


@pytest.fixture
def refusal(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Refusal:
    """Call a program's main function, expect exit status 2, and return its single error line."""
    monkeypatch.setenv("GRPC_VERBOSITY", "NONE")  # main sets it, for the whole process
    # A server that accepts invalid input would otherwise wait for devices forever.
    monkeypatch.setattr(TrainingRun, "run", Mock(side_effect=AssertionError("the run has started")))

    def line(main: Callable[[list[str]], None], *arguments: object) -> str:
        with pytest.raises(SystemExit) as caught:
            main([str(argument) for argument in arguments])
        (error,) = capsys.readouterr().err.splitlines()
        assert caught.value.code == 2
        return error

    return line


BAD_INPUT = {
    "an unknown key": ("devices.cuont=4", "cuont"),
    "an unknown table": ("divices.count=4", "divices"),
    "an unknown kind": ("aggregator.kind=trimed-mean", "trimed-mean"),
    "a trim that leaves nobody": ("aggregator={kind='trimmed-mean',trim=2}", "trim"),
    "a load above N": ("coding.load=5", "load"),
    "half of them Byzantine": ("devices.byzantine=2", "byzantine"),
    "Byzantine devices without an attack": ("devices.byzantine=1", "[attack]"),
    "more coordinates kept than exist": (
        "compressor={kind='random-sparsification',keep=21}",
        "keep",
    ),
    "a negative rate": ("step.learning_rate=-1.0", "learning_rate"),
    "a missing file of arrays": ("problem.arrays='none.npz'", "none.npz"),
    "a string for a number": ("rounds='ten'", "'ten'"),
    "negative rounds": ("rounds=-1", "rounds"),
    "an assignment without a value": ("rounds", "KEY=VALUE"),
}


@pytest.mark.parametrize("kind", BAD_INPUT)
def test_refuses_an_invalid_experiment_before_anything_starts(
    kind: str, tmp_path: Path, refusal: Refusal
) -> None:
    assignment, named = BAD_INPUT[kind]
    file = write_experiment_file(tmp_path, SMALL)

    assert named in refusal(deploy, "run", file, "--set", assignment, "--out", tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_refuses_invalid_checkpoints_and_participation(tmp_path: Path, refusal: Refusal) -> None:
    file = write_experiment_file(tmp_path, SMALL)
    nothing = tmp_path / "nothing"
    run = (deploy, "run", file, "--engine", "inprocess", "--out", tmp_path / "out")
    serve = (server, "--experiment", file, "--listen", "127.0.0.1:0", "--out", tmp_path / "out")

    assert str(nothing) in refusal(*run, "--resume-from", nothing)
    assert str(nothing) in refusal(*serve, "--resume-from", nothing)
    assert "--checkpoint-every" in refusal(*run, "--checkpoint-every", 0)
    assert "--checkpoint-every" in refusal(*serve, "--checkpoint-every", -1)
    assert f"--replay {nothing}" in refusal(*run, "--replay", nothing)
    nothing.write_text("{}")
    option = re.escape(f"--replay {nothing}")
    assert re.search(f"{option}.*line 1.*round", refusal(*run, "--replay", nothing))
    other_engine = refusal(deploy, "run", file, "--replay", nothing)
    assert "--engine inprocess" in other_engine
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("text", [None, "rounds = [", "rounds = 1\nrounds = 2"])
def test_refuses_a_missing_or_broken_file(
    text: str | None, tmp_path: Path, refusal: Refusal
) -> None:
    file = tmp_path / "experiment.toml"
    if text is not None:
        file.write_text(text)

    assert str(file) in refusal(deploy, "run", file)
    assert str(file) in refusal(server, "--experiment", file, "--listen", "127.0.0.1:0")


def test_server_refuses_invalid_assignments(tmp_path: Path, refusal: Refusal) -> None:
    file = write_experiment_file(tmp_path, SMALL)
    words = ("--experiment", file, "--listen", "127.0.0.1:0", "--out", tmp_path / "out")

    assert "rounds" in refusal(server, *words, "--set", "rounds=5", "--set", "rounds=-1")
    assert "cuont" in refusal(server, *words, "--set", "devices.cuont=4")
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("ids", ["", "x", "1-", "3,3", "-1", "5-3", "²", "5000000000"])
def test_refuses_invalid_device_ids(ids: str, refusal: Refusal) -> None:
    line = refusal(device, "--server", "localhost:1", f"--device={ids}")

    assert "--device" in line
    assert ids in line


@pytest.mark.parametrize("address", ["", "nonsense", ":5757", "localhost:99999", "localhost:x"])
def test_refuses_invalid_addresses(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusal: Refusal
) -> None:
    monkeypatch.chdir(tmp_path)
    file = write_experiment_file(tmp_path, SMALL)

    server_error = refusal(server, "--experiment", file, "--listen", address)
    device_error = refusal(device, "--device", "0", "--server", address)

    assert all(fact in server_error for fact in ("--listen", address, "HOST:PORT"))
    assert all(fact in device_error for fact in ("--server", address, "HOST:PORT"))
    assert not (tmp_path / "out").exists()


@pytest.mark.long
def test_a_program_exits_with_2_for_an_invalid_option() -> None:
    command = [sys.executable, "-m", "comlad_device", "--device", "0", "--server", "nonsense"]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 2
    assert done.stderr.startswith("comlad-device: --server")


@pytest.mark.parametrize(
    ("options", "facts"),
    [
        (["sing-flip"], ["'sing-flip'", "'sign-flip'"]),
        (["opt-alie", "--set", "f=1"], ["aggregator"]),
        (["opt-ipm", "--set", "f=1", "--set", "aggregator.kind=krumm"], ["aggregator", "'krumm'"]),
        (["zero", "--set", "replaces=reply"], ["replaces", "message", "update"]),
    ],
)
def test_refuses_an_invalid_attack(options: list[str], facts: list[str], refusal: Refusal) -> None:
    line = refusal(byzantine, "--server", "localhost:1", "--device", 0, "--attack", *options)

    assert line.startswith("comlad-byzantine: --attack")
    assert all(fact in line for fact in facts)


def test_run_says_which_samples_the_devices_have(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    problem = {"problem": {"kind": "softmax-regression", "data": "iris"}}
    file = write_experiment_file(tmp_path, SMALL | problem)

    deploy(["run", str(file), "--engine", "inprocess", "--out", str(tmp_path / "out")])

    assert capsys.readouterr().out.startswith("data: 120 samples of 3 classes in ")


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_run_warns_once_of_an_attack_without_effect(engine: str, tmp_path: Path) -> None:
    attack = {"attack": {"kind": "sign-flip", "factor": 1.0}}
    file = write_experiment_file(tmp_path, SMALL | attack)

    done = run_comlad(
        *("run", file, "--set", "devices.byzantine=1", "--engine", engine, "--per-process", 3),
        *("--out", tmp_path / "out", "--json"),
    )

    assert done.returncode == 0
    assert len(re.findall(r"comlad: .*sign-flip.*factor = 1", done.stderr)) == 1


@pytest.mark.long
def test_server_warns_of_an_attack_without_effect(tmp_path: Path) -> None:
    with serving(SMALL | {"attack": {"kind": "sign-flip"}}, tmp_path) as running:
        assert re.search(r"WARNING .*\[attack\]", running.log())
        assert running.says("byzantine")


@pytest.mark.parametrize(
    ("engine", "error"),
    [
        ("inprocess", "--engine processes"),
        ("processes", f"{os.sep}missing"),
    ],
)
def test_refuses_an_attack_program_that_cannot_run(
    engine: str, error: str, tmp_path: Path, refusal: Refusal
) -> None:
    attack = {"devices": {"count": 4, "byzantine": 1}, "attack": {"command": ["./missing"]}}
    file = write_experiment_file(tmp_path, SMALL | attack)

    assert error in refusal(deploy, "run", file, "--engine", engine, "--out", tmp_path / "out")


PLUG_IN = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Offset:
    "Adds a constant."

    by: float

    def __call__(self, view):
        return view.honest + {summand}
"""


def install_attack(site: Path, summand: str) -> dict[str, str]:
    """Install the attack `offset`, and return an environment that can import it."""
    metadata = site / "my_attacks-1.0.dist-info"
    metadata.mkdir(parents=True)
    (site / "my_attacks.py").write_text(PLUG_IN.format(summand=summand))
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: my-attacks\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text("[comlad.attacks]\noffset = my_attacks:Offset\n")
    return {
        **os.environ,
        "PYTHONPATH": os.pathsep.join([os.environ.get("PYTHONPATH", ""), str(site)]),
    }


SHIFTED = SMALL | {
    "devices": {"count": 5, "byzantine": [3, 4], "deadline_s": PATIENCE_S},
    "attack": {"kind": "offset", "by": 3.0},
}


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_ends_a_run_whose_attack_raises(engine: str, tmp_path: Path) -> None:
    environment = install_attack(tmp_path / "site", "None")
    file = write_experiment_file(tmp_path, SHIFTED | {"rounds": 10**6})
    out = tmp_path / "out"

    options = ("--engine", engine, "--per-process", 3, "--out", out)
    done = run_comlad("run", file, *options, env=environment)

    # The server may report its stall before the launcher sees the failure.
    stall = "comlad: training cannot continue without devices 3, 4: "
    (line,) = [line for line in done.stderr.splitlines() if not line.startswith(stall)]
    assert done.returncode == 1
    assert line.startswith("comlad: device 3 failed: TypeError: unsupported operand type(s) for +")
    assert line.endswith("my_attacks.py, line 11)")
    assert (out / "summary.json").exists()


RULE = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Mean:
    def shortfall(self, n, f): ...

    def __call__(self, vectors, context):
        return vectors.mean(axs=0)
"""


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_ends_a_run_whose_aggregator_raises(engine: str, tmp_path: Path) -> None:
    (tmp_path / "my_rules.py").write_text(RULE)
    file = write_experiment_file(tmp_path, SMALL | {"aggregator": {"kind": "my_rules.py:Mean"}})

    options = ("--engine", engine, "--per-process", 4, "--out", tmp_path / "out")
    done = run_comlad("run", file, *options, "--set", "devices.tolerate=0")

    (line,) = done.stderr.splitlines()
    assert done.returncode == 1
    assert "TypeError: " in line
    assert line.endswith("my_rules.py, line 9)")


ATTACK_PROGRAM = f"""
import os, sys
sys.path.append({str(SCRIPTS)!r})
from stranger import Stranger

with Stranger(os.environ["COMLAD_SERVER"], [int(os.environ["COMLAD_DEVICE"])]) as device:
    device.read_round()
    raise ValueError("a typo")
"""


@pytest.mark.long
def test_ends_a_run_whose_attack_program_fails(tmp_path: Path) -> None:
    command = [sys.executable, "-c", ATTACK_PROGRAM]
    tables = SHIFTED | {"rounds": 10**6, "attack": {"command": command}}
    file = write_experiment_file(tmp_path, tables)

    done = run_comlad("run", file, "--per-process", 3, "--out", tmp_path / "out")

    assert done.returncode == 1
    reason = r"comlad: device \d failed: ValueError: a typo"  # of whichever exits first
    assert re.fullmatch(reason, done.stderr.splitlines()[-1])
    assert (tmp_path / "out" / "summary.json").exists()


@pytest.mark.long
def test_both_engines_import_the_installed_attack(tmp_path: Path) -> None:
    environment = install_attack(tmp_path / "site", "self.by")
    install_attack(tmp_path / "here", "1000 * self.by")
    file = write_experiment_file(tmp_path, SHIFTED)
    digests = set()

    for engine in ("processes", "inprocess"):
        options = ("--engine", engine, "--per-process", 3, "--out", tmp_path / engine, "--json")
        done = run_comlad("run", file, *options, env=environment, cwd=tmp_path / "here")
        digests.add(json.loads(done.stdout)["model_sha256"])

    assert len(digests) == 1


# In float32, the updates overflow before the loss does.
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_a_diverged_run_fails_and_keeps_its_results(
    dtype: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out"
    tables = SMALL | {"rounds": 10_000, "step": {"learning_rate": 1e3}}
    tables["compressor"] = {"dtype": dtype}
    file = write_experiment_file(tmp_path, tables)

    with pytest.raises(SystemExit) as caught:
        deploy(["run", str(file), "--out", str(out), "--engine", "inprocess"])

    summary = summary_in(out)
    assert caught.value.code == 1
    assert "diverged" in capsys.readouterr().err
    assert "diverged" in summary["stopped"]
    assert summary["verdict"]["kind"] == "diverged"
    assert 0 < summary["rounds"] < 10_000


@pytest.mark.parametrize("family", ["problems", "codings", "aggregators", "attacks"])
def test_lists_components_as_text_and_json(family: str, capsys: pytest.CaptureFixture[str]) -> None:
    deploy(["list", family])
    text = capsys.readouterr().out
    deploy(["list", family, "--json"])
    parts = json.loads(capsys.readouterr().out)

    for part in parts[family]:
        assert part["kind"] in text
        assert part["summary"]


@pytest.mark.long
def test_a_device_process_imports_no_large_packages() -> None:
    """A numpy device must start in under a second, which these imports would prevent."""
    loaded = subprocess.run(
        [
            sys.executable,
            "-c",
            "import comlad_device.cli, comlad_device.client, sys; print(*sys.modules)",
        ],
        capture_output=True,
        text=True,
        check=True,
    ).stdout.split()

    packages = {name.partition(".")[0] for name in loaded}
    assert not packages & {
        *("matplotlib", "rich", "sklearn", "scipy", "pandas", "click", "typer", "torch"),
        *("comlad_server", "comlad_deploy", "comlad_cli"),
    }


# Imports every module, because a device imports many of them only when a run needs them.
IMPORT_DEVICE_CODE = """
import importlib, pathlib, sys
import comlad, comlad_device

comlad.join, comlad.save_initial
for package in (comlad, comlad_device):
    folder = pathlib.Path(package.__file__).parent
    for file in sorted(folder.rglob("*.py")):
        parts = file.relative_to(folder.parent).with_suffix("").parts
        if parts[-1] == "__main__" or "adapters" in parts:
            continue
        try:
            importlib.import_module(".".join(parts).removesuffix(".__init__"))
        except ModuleNotFoundError as error:
            if error.name != "torch":
                raise
print(*sys.modules)
"""


@pytest.mark.long
def test_a_device_imports_nothing_that_only_the_server_needs() -> None:
    command = [sys.executable, "-c", IMPORT_DEVICE_CODE]

    loaded = set(subprocess.check_output(command, text=True).split())

    assert {"comlad_device.cli", "comlad_device.byzantine", "comlad_device.script._run"} < loaded
    packages = {name.partition(".")[0] for name in loaded}
    assert not packages & {"comlad_server", "comlad_deploy", "comlad_cli"}


@pytest.mark.long
def test_a_script_imports_neither_pytorch_nor_grpc() -> None:
    command = [sys.executable, "-c", "import sys, comlad; comlad.join; print(*sys.modules)"]

    loaded = set(subprocess.check_output(command, text=True).split())

    assert "comlad.arrays.torch_internals" in loaded
    assert not loaded & {"torch", "grpc"}


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="memory is counted as Linux does")
def test_a_device_process_fits_its_container() -> None:
    command = module_command("comlad_device", "--server=127.0.0.1:1", "--log-level=info")
    with running([*command, "--device=0"], fresh=True, stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        assert "no server" in process.stderr.readline()

        memory = psutil.Process(process.pid).memory_info()

        process.terminate()
        process.wait(PATIENCE_S)

    assert memory.rss < 128 * 2**20  # the memory that a Kubernetes device pod reserves


def test_installs_in_less_than_160_mb() -> None:
    wanted = ["comlad"]
    sizes = {}
    while wanted:
        name = wanted.pop()
        if name not in sizes:
            package = distribution(name)
            paths = [Path(file.locate()) for file in package.files or ()]
            sizes[name] = sum(path.stat().st_size for path in paths if path.exists())
            for each in map(Requirement, package.requires or ()):
                if each.marker is None or each.marker.evaluate({"extra": ""}):
                    wanted.append(each.name)

    assert {"numpy", "grpcio", "protobuf"} < set(sizes)
    assert ("uvloop" in sizes) == (sys.platform != "win32")
    assert not {"matplotlib", "scikit-learn", "rich"} & set(sizes)
    assert sum(sizes.values()) < 160e6
