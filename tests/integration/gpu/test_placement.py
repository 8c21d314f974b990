"""Each device of a machine gets its own GPU, the launcher gets none, and a run says so."""

import os
import sys
from pathlib import Path
from typing import Any

import pytest
from support.cluster import free_address, running, summary_in, write_experiment_file
from support.gpus.machine import Machine
from support.local_hosts import new_laptop
from support.systems import needs_posix

pytest.importorskip("torch")

pytestmark = [pytest.mark.torch, pytest.mark.long]

NETWORK: dict[str, Any] = {
    "name": "network",
    "rounds": 2,
    "devices": {"count": 4},
    "problem": {"kind": "torch", "model": "mlp", "data": "digits"},
    "step": {"learning_rate": 0.1},
}
# Each rank records its GPU as the machine names it.
SCRIPT = """
import os, pathlib, torch, comlad
device = int(os.environ["COMLAD_DEVICE"])
local_rank = int(os.environ.get("LOCAL_RANK", 0))
torch.manual_seed(0)
model = torch.nn.Linear(1, 1).to({gpu})
with comlad.join(model) as run:
    for round in run:
        model.weight.data += 1
        round.send(samples=1)
name = os.environ["CUDA_VISIBLE_DEVICES"].split(",")[model.weight.device.index]
pathlib.Path(os.environ["RECORDS"], f"{{device}}-{{local_rank}}.gpu").write_text(name)
"""


def run(machine: Machine, tables: dict[str, Any], *options: str, out: str = "out") -> str:
    file = write_experiment_file(machine.directory, tables)
    machine = machine.with_variables({"RECORDS": str(machine.directory)})
    done = machine.comlad("run", file, f"--out={out}", *options)
    return done.stdout + done.stderr


def script(machine: Machine, gpu: str, count: int, starter: str = "python") -> dict[str, Any]:
    (machine.directory / "train.py").write_text(SCRIPT.format(gpu=gpu))
    devices = {"count": count, "command": [*starter.split(), "train.py"]}
    return {
        "name": "script",
        "rounds": 2,
        "preset": "fedavg",
        "devices": devices,
        "problem": {"kind": "script"},
    }


def recorded_gpus(machine: Machine) -> list[int]:
    """The GPU of each rank of each device."""
    files = sorted(machine.directory.glob("*.gpu"))
    return [machine.gpu_names.index(file.read_text()) for file in files]


def gpus_by_program(machine: Machine) -> dict[str, list[int]]:
    """The GPUs of each process that has started CUDA: "server", a device's ID, or "launcher"."""
    found = {}
    for user in machine.gpu_users():
        ids = [word.partition("=")[2] for word in user.command if word.startswith("--device=")]
        is_server = "--listen" in " ".join(user.command)
        found["server" if is_server else ids[0] if ids else "launcher"] = user.gpus
    return found


def with_hosts(machine: Machine) -> Machine:
    """The machine with a stand-in for ssh. Its hosts have the same GPUs."""
    variables = new_laptop(machine.directory).environment
    added = {name: value for name, value in variables.items() if os.environ.get(name) != value}
    for name in ("PATH", "PYTHONPATH"):
        added[name] = os.pathsep.join([str(machine.directory), machine.environment[name]])
    return machine.with_variables(added)


def test_deals_gpus_to_forked_devices_and_attackers_without_changing_the_model(
    tmp_path: Path,
) -> None:
    machine = Machine.create(tmp_path, "cuda", 4)
    tables = NETWORK | {"devices": {"count": 4, "byzantine": [1]}, "attack": {"kind": "sign-flip"}}

    output = run(machine, tables)
    networked = gpus_by_program(machine)
    simulated_output = run(machine, tables, "--engine=inprocess", out="simulated")

    assert networked == {"0": [0], "1": [1], "2": [2], "3": [3], "server": [3]}
    assert f"hardware: GPUs {', '.join(machine.gpu_names)} are dealt out" in output
    assert gpus_by_program(machine)["launcher"] == [0]
    assert f"hardware: computing on GPU {machine.gpu_names[0]}\n" in simulated_output
    digests = [summary_in(tmp_path / out)["model_sha256"] for out in ("out", "simulated")]
    assert digests[0] == digests[1]


def test_uses_only_the_listed_gpus(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 4).only(3, 1)

    run(machine, NETWORK | {"devices": {"count": 3}})

    assert gpus_by_program(machine) == {"0": [3], "1": [1], "2": [3], "server": [1]}


def test_says_that_it_falls_back_to_the_cpu(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda").only()

    output = run(machine, NETWORK | {"devices": {"count": 1}})

    assert "hardware: computing on the CPU, because PyTorch finds no GPU\n" in output
    assert machine.gpu_users() == []


def test_the_server_checks_the_metric_that_the_launcher_cannot(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda")
    file = write_experiment_file(tmp_path, NETWORK | {"evaluation": {"maximize": "acuracy"}})

    done = machine.comlad("run", file, check=False)

    assert done.returncode == 2
    assert "unknown metric 'acuracy'" in done.stderr
    assert gpus_by_program(machine).keys() == {"server"}


def test_python_and_studies_launch_without_a_gpu(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)
    tables = NETWORK | {"devices": {"count": 2}}
    file = write_experiment_file(tmp_path, tables)

    machine.python(f"import comlad; comlad.run({tables}, engine='processes')")
    machine.comlad("bandwidth", file, "--loopback")

    assert gpus_by_program(machine) == {"0": [0], "1": [1], "server": [1]}


def test_a_lone_server_and_device_log_their_hardware(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)
    file = write_experiment_file(tmp_path, NETWORK | {"devices": {"count": 1}})
    address = free_address()
    serve = [sys.executable, "-m", "comlad_server", f"--experiment={file}", f"--listen={address}"]
    log = tmp_path / "server.log"

    with (
        log.open("w") as errors,
        running(serve, env=machine.only().environment, cwd=tmp_path, stderr=errors),
    ):
        join = [sys.executable, "-m", "comlad_device", f"--server={address}", "--device=0"]
        device = machine.only(1).run(*join)

    assert "computing on the CPU, because PyTorch finds no GPU" in log.read_text("utf-8")
    assert f"computing on GPU {machine.gpu_names[1]}\n" in device.stderr


@pytest.mark.parametrize("engine", ["processes", "inprocess"])
def test_a_script_gets_its_own_gpu(engine: str, tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)

    output = run(machine, script(machine, '"cuda"', count=2), f"--engine={engine}")

    assert recorded_gpus(machine) == [0, 1]
    for name in machine.gpu_names:
        assert output.count(f"the script computes on GPU {name}\n") == 1


def test_a_script_that_spreads_devices_over_its_gpus_gets_its_own(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 4)

    run(machine, script(machine, "device % torch.cuda.device_count()", count=4))

    assert recorded_gpus(machine) == [0, 1, 2, 3]


def test_a_script_cannot_take_the_gpu_of_a_different_device(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)
    file = write_experiment_file(tmp_path, script(machine, 'f"cuda:{device}"', count=2))

    done = machine.comlad("run", file, check=False)

    assert done.returncode == 1
    assert "a script sees only its own" in done.stdout + done.stderr
    assert "invalid device ordinal" in done.stderr


@needs_posix("the command starts with env")
def test_a_command_can_place_the_devices_itself(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)
    starter = f"env CUDA_VISIBLE_DEVICES={','.join(machine.gpu_names)} python"

    run(machine, script(machine, 'f"cuda:{1 - device}"', count=2, starter=starter))

    assert recorded_gpus(machine) == [1, 0]


@pytest.mark.parametrize("engine", ["processes", "inprocess"])
def test_a_script_that_ignores_the_only_gpu_says_so(engine: str, tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda")
    tables = script(machine, '"cpu"', count=1)
    code = (tmp_path / "train.py").read_text()
    (tmp_path / "train.py").write_text(code.partition("name = ")[0])

    assert "the script computes on the CPU\n" in run(machine, tables, f"--engine={engine}")


def test_the_workers_of_a_study_get_their_own_gpus(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2)
    file = write_experiment_file(tmp_path, NETWORK)
    (tmp_path / "study.toml").write_text(f'experiment.from = "{file.name}"\nseeds = 2\n')

    done = machine.comlad("study", "study.toml", "--jobs=2")

    assert sorted(user.gpus for user in machine.gpu_users()) == [[0], [1]]
    assert f"hardware: GPUs {', '.join(machine.gpu_names)} are dealt out" in done.stderr


@needs_posix("the ranks are tested only there")
def test_each_rank_gets_its_own_gpu(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 4)
    starter = "torchrun --standalone --nproc-per-node=2"

    run(machine, script(machine, 'f"cuda:{local_rank}"', count=2, starter=starter))

    assert recorded_gpus(machine) == [0, 1, 2, 3]


@needs_posix("the ranks are tested only there")
def test_ranks_keep_their_gpus_in_a_study_with_a_worker_for_each_gpu(tmp_path: Path) -> None:
    machine = Machine.create(tmp_path, "cuda", 2).with_variables({"RECORDS": str(tmp_path)})
    starter = "torchrun --standalone --nproc-per-node=2"
    tables = script(machine, 'f"cuda:{local_rank}"', count=1, starter=starter)
    file = write_experiment_file(tmp_path, tables)
    (tmp_path / "study.toml").write_text(f'experiment.from = "{file.name}"\nseeds = 2\n')

    done = machine.comlad("study", "study.toml", "--jobs=2")

    assert "Failed runs" not in done.stdout


@needs_posix("the stand-in for ssh is a shell script")
def test_a_host_deals_its_gpus_by_the_position_on_that_host(tmp_path: Path) -> None:
    machine = with_hosts(Machine.create(tmp_path, "cuda", 4).only(2, 1, 0))

    output = run(machine, NETWORK, "--hosts=a,b")

    assert gpus_by_program(machine) == {"0": [2], "1": [1], "2": [2], "3": [1], "server": [2]}
    assert "b: devices 2-3, with 3 GPUs\n" in output


@needs_posix("the stand-in for ssh is a shell script")
def test_a_host_deals_gpus_to_a_script(tmp_path: Path) -> None:
    machine = with_hosts(Machine.create(tmp_path, "cuda", 2))

    run(machine, script(machine, "device % torch.cuda.device_count()", count=2), "--hosts=a")

    assert recorded_gpus(machine) == [0, 1]
