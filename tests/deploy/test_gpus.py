"""Dealing a machine's GPUs out among its devices. tests/integration/gpu has whole runs."""

import math
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment
from comlad.system.gpus import VISIBLE_GPUS, describe_gpu
from comlad_cli.engines.run import RunSettings, describe_hardware
from comlad_deploy.gpus import _installed_gpus, gpu_variables, visible_gpus
from comlad_deploy.local import local_gpus

FOUR_GPUS = "".join(f"GPU {gpu}: NVIDIA A100 (UUID: GPU-{gpu}a-b)\n" for gpu in range(4))
PARTITIONED = """GPU 0: NVIDIA A100 (UUID: GPU-0a-b)
  MIG 3g.20gb     Device  0: (UUID: MIG-1c-d)
  MIG 3g.20gb     Device  1: (UUID: MIG-2c-d)
GPU 1: NVIDIA A100 (UUID: GPU-1a-b)
"""

Driver = Callable[[str | Exception], None]


@pytest.fixture(autouse=True)
def driver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Driver]:
    """Sets the output or the error of nvidia-smi, which initially lists four GPUs."""

    def answer_with(answer: str | Exception) -> None:
        def check_output(*_: object, **__: object) -> str:
            if isinstance(answer, Exception):
                raise answer
            return answer

        monkeypatch.setattr(subprocess, "check_output", check_output)

    monkeypatch.delenv(VISIBLE_GPUS, raising=False)
    answer_with(FOUR_GPUS)
    _installed_gpus.cache_clear()
    yield answer_with
    _installed_gpus.cache_clear()


def dealt(gpus: list[str], process_count: int) -> list[str]:
    positions = range(process_count)
    return [gpu_variables(gpus, position, process_count)[VISIBLE_GPUS] for position in positions]


def with_script(directory: Path, code: str) -> Experiment:
    (directory / "train.py").write_text(code)
    devices = {"count": 2, "command": ["python", "train.py"]}
    tables = {"rounds": 1, "preset": "fedavg", "devices": devices, "problem": {"kind": "script"}}
    return read_experiment(tables, directory)


def test_keeps_the_users_order() -> None:
    assert dealt(["3", "1", "2"], 4) == ["3", "1", "2", "3"]


def test_gives_spare_gpus_to_the_ranks_of_each_device() -> None:
    assert dealt(["0", "1", "2", "3"], 2) == ["0,1", "2,3"]


@pytest.mark.parametrize("gpu_count", range(1, 9))
def test_gives_equal_shares_that_overlap_only_if_gpus_are_scarce(gpu_count: int) -> None:
    gpus = [str(gpu) for gpu in range(gpu_count)]
    for process_count in range(1, 20):
        shares = [text.split(",") for text in dealt(gpus, process_count)]

        loads = Counter(gpu for share in shares for gpu in share)
        assert {len(share) for share in shares} == {max(gpu_count // process_count, 1)}
        assert max(loads.values()) == math.ceil(process_count / gpu_count)


def test_a_worker_of_a_study_sees_all_gpus_but_starts_with_its_own() -> None:
    lists = [gpu_variables(list("0123"), worker, 2, shows_all=True) for worker in range(2)]

    assert [each[VISIBLE_GPUS] for each in lists] == ["0,1,2,3", "2,3,0,1"]


def test_changes_nothing_without_gpus() -> None:
    assert gpu_variables([], position=1, process_count=3) == {}
    assert gpu_variables([], position=1, process_count=3, shows_all=True) == {}


@pytest.mark.parametrize(
    ("listed", "expected"),
    [
        ("", []),
        ("-1", []),
        ("NoDevFiles", []),  # Slurm's value for a job without GPUs
        ("3, 1", ["3", "1"]),
        ("0,2,-1,1", ["0", "2"]),  # the example in CUDA's programming guide
        ("2,3,4,0", ["2", "3"]),
        ("GPU-1a,GPU-0a", ["GPU-1a", "GPU-0a"]),
        ("MIG-1c-d,MIG-GPU-0a-b/1/0", ["MIG-1c-d", "MIG-GPU-0a-b/1/0"]),
    ],
)
def test_reads_the_users_list_as_cuda_does(
    listed: str, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VISIBLE_GPUS, listed)

    assert visible_gpus() == expected


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (FOUR_GPUS, ["0", "1", "2", "3"]),
        (PARTITIONED, ["MIG-1c-d", "MIG-2c-d"]),
        (FileNotFoundError(), []),
        (subprocess.CalledProcessError(9, "nvidia-smi"), []),
        (subprocess.TimeoutExpired("nvidia-smi", 1), []),
    ],
    ids=["whole", "partitioned", "no driver", "broken driver", "stalled driver"],
)
def test_asks_the_driver_without_a_list(
    answer: str | Exception, expected: list[str], driver: Driver
) -> None:
    driver(answer)

    assert visible_gpus() == expected


def test_trusts_the_users_list_without_nvidia_smi(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver(FileNotFoundError())
    monkeypatch.setenv(VISIBLE_GPUS, "2,5")

    assert visible_gpus() == ["2", "5"]


def test_prefers_the_count_of_pytorch(monkeypatch: pytest.MonkeyPatch) -> None:
    assert visible_gpus(count=0) == []  # a CPU build
    assert visible_gpus(count=2) == ["0", "1"]
    monkeypatch.setenv(VISIBLE_GPUS, "GPU-1a,GPU-0a,GPU-removed")
    assert visible_gpus(count=2) == ["GPU-1a", "GPU-0a"]


def test_names_a_gpu_as_the_machine_does(monkeypatch: pytest.MonkeyPatch) -> None:
    assert describe_gpu(1) == "GPU 1"
    monkeypatch.setenv(VISIBLE_GPUS, "2,3,0,1")
    assert describe_gpu(1) == "GPU 3"


@pytest.mark.parametrize("code", ['model.to("cuda:1")', "n = torch.cuda.device_count()"])
def test_deals_gpus_to_a_script_whatever_its_code(code: str, tmp_path: Path) -> None:
    assert local_gpus(with_script(tmp_path, code)) == ["0", "1", "2", "3"]


def test_does_not_speak_of_dealing_out_a_single_gpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VISIBLE_GPUS, "2")

    assert describe_hardware(with_script(tmp_path, ""), RunSettings("processes")) is None


def test_names_the_local_gpus_only_if_the_scripts_run_here(tmp_path: Path) -> None:
    experiment = with_script(tmp_path, "")

    local = describe_hardware(experiment, RunSettings("processes"))
    remote = describe_hardware(experiment, RunSettings("processes", hosts=("a",)))

    assert "GPUs 0, 1, 2, 3 are dealt out" in str(local)
    assert remote is None
