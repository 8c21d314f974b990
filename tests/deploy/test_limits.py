"""The containers' limits follow the model, unless the user sets them."""

from pathlib import Path

import numpy as np
import pytest
import yaml
from support.expected_errors import raises
from support.notices import codes

from bench import float32_problem
from comlad import save_initial
from comlad.experiment import Experiment, read_experiment
from comlad_deploy._pod_limits import PodMemory, parse_limits, pod_limits
from comlad_deploy.compose import MemoryLimits, compose_file
from comlad_deploy.kubernetes import Deployment, write_manifests
from comlad_server.setup import prepare

MIB = 2**20
DIMENSION = 2**20  # 8 MiB in float64


def quadratic(attack: str = "sign-flip", dimension: int = DIMENSION) -> Experiment:
    tables = {
        "rounds": 2,
        "devices": {"count": 5, "byzantine": [1]},
        "problem": {"kind": "quadratic", "dimension": dimension},
        "compressor": {"dtype": "float64"},
        "attack": {"kind": attack},
        "step": {"learning_rate": 0.1},
    }
    return read_experiment(tables)


def script(initial: str) -> Experiment:
    tables = {
        "rounds": 2,
        "preset": "fedavg",
        "devices": {"count": 3, "command": ["python", "train.py"]},
        "problem": {"kind": "script", "initial": initial},
    }
    return read_experiment(tables)


def mebibytes(quantity: str) -> int:
    return int(quantity[:-2]) * {"Mi": 1, "Gi": 1024}[quantity[-2:]]


def test_a_device_gets_room_for_its_arrays() -> None:
    limits = pod_limits(quadratic(), {}, None)

    # Two global models, a gradient and three working vectors take 48 MiB. The data adds 24 bytes.
    assert limits.memory["device"] == PodMemory(f"{128 + 48 + 1}Mi", "256Mi")
    assert limits.memory["byzantine"] == limits.memory["device"]
    assert not limits.warnings


def test_a_device_requests_disk_space_for_its_states_and_those_that_it_simulates(
    tmp_path: Path,
) -> None:
    tables = {
        "rounds": 2,
        "preset": "low-bandwidth",
        "devices": {"count": 4, "byzantine": 1},
        "problem": {"kind": "quadratic", "dimension": 8 * DIMENSION},
        "attack": {"kind": "alie"},
    }

    write_manifests(Deployment(read_experiment(tables)), tmp_path)

    jobs = yaml.safe_load_all((tmp_path / "devices.yaml").read_text())
    honest, attacker = (
        job["spec"]["template"]["spec"]["containers"][0]["resources"] for job in jobs
    )
    request = mebibytes(honest["requests"]["memory"])
    assert request < mebibytes(honest["limits"]["memory"]) < 1.1 * request
    assert honest["requests"]["ephemeral-storage"] == f"{7 * 64}Mi"  # seven momenta
    assert attacker["requests"]["ephemeral-storage"] == f"{(1 + 4) * 7 * 64}Mi"


def test_an_attacker_that_simulates_no_device_requests_no_further_disk_space() -> None:
    tables = {
        "rounds": 2,
        "preset": "low-bandwidth",
        "devices": {"count": 4, "byzantine": 1},
        "problem": {"kind": "quadratic", "dimension": 8 * DIMENSION},
        "attack": {"kind": "sign-flip"},
    }

    disk = pod_limits(read_experiment(tables), {}, None).disk

    assert disk["byzantine"] == disk["device"]


def test_a_custom_problem_gets_room_for_arrays_that_it_does_not_declare() -> None:
    problem = {"kind": f"{float32_problem.__file__}:Float32Quadratic", "dimension": 16 * DIMENSION}
    tables = {"rounds": 2, "preset": "low-bandwidth", "devices": {"count": 4}, "problem": problem}

    device = pod_limits(read_experiment(tables), {}, None).memory["device"]

    arrays = mebibytes(device.request) - 128
    assert mebibytes(device.limit) == pytest.approx(128 + 2 * arrays, abs=2)


def test_the_server_gets_room_for_checkpoints_and_a_model_that_an_attacker_downloads() -> None:
    limits = pod_limits(quadratic(dimension=20 * DIMENSION), {}, None)

    # The request is 256 MiB plus the arrays. The limit adds a tenth of them, and one model.
    server = limits.memory["server"]
    arrays = mebibytes(server.request) - 256
    assert mebibytes(server.limit) == pytest.approx(256 + 1.1 * arrays + 160, abs=2)
    # Three checkpoints of 160 MiB do not fit into 1 GiB next to the records.
    assert limits.results == "2Gi"


def test_an_omniscient_attacker_gets_room_for_all_devices() -> None:
    memory = pod_limits(quadratic("alie"), {}, None).memory

    # It simulates five devices, with two vectors of 8 MiB each.
    assert mebibytes(memory["byzantine"].request) - mebibytes(memory["device"].request) == 80


def test_an_omniscient_attacker_gets_room_for_the_states_that_stay_in_memory() -> None:
    tables = {
        "rounds": 2,
        "preset": "low-bandwidth",
        "devices": {"count": 4, "byzantine": 1},
        "problem": {"kind": "quadratic", "dimension": DIMENSION // 8},
        "attack": {"kind": "alie"},
    }

    memory = pod_limits(read_experiment(tables), {}, None).memory

    # Each simulated device has two working vectors, two momenta in use, and seven kept ones.
    extra = mebibytes(memory["byzantine"].request) - mebibytes(memory["device"].request)
    assert extra == 4 * (2 + 2 + 7)


def test_a_large_model_raises_the_limits_of_compose() -> None:
    prepared = prepare(quadratic(dimension=10 * DIMENSION))

    text = compose_file(5, memory=MemoryLimits.for_run(prepared))

    device = yaml.safe_load(text)["services"]["device-0"]
    assert device["mem_limit"] == f"${{DEVICE_MEMORY:-{128 + 2 * 480 + 1}m}}"


def test_the_manifests_and_the_output_have_the_chosen_limits(tmp_path: Path) -> None:
    deployment = Deployment(quadratic(), limits=["device=1.5Gi", "server=3Gi", "results=20Gi"])

    output = write_manifests(deployment, tmp_path)

    _, server, volume = yaml.safe_load_all((tmp_path / "server.yaml").read_text())
    jobs = yaml.safe_load_all((tmp_path / "devices.yaml").read_text())
    pods = [thing["spec"]["template"]["spec"] for thing in (server, *jobs)]
    for kind in ("requests", "limits"):
        sizes = [pod["containers"][0]["resources"][kind]["memory"] for pod in pods]
        assert sizes == ["3Gi", "1536Mi", "1536Mi"]  # the attackers follow the honest devices
    assert volume["spec"]["resources"]["requests"]["storage"] == "20Gi"
    assert "server=3Gi, device=1536Mi, byzantine=1536Mi; volume: results=20Gi" in output


def test_warns_about_a_limit_below_the_estimate() -> None:
    limits = pod_limits(quadratic(), {"device": 100 * MIB}, None)

    assert limits.memory["device"].limit == "100Mi"
    assert codes(limits.warnings) == ["limit-below-estimate"]


def test_warns_about_a_volume_without_room_for_the_records() -> None:
    experiment = script("/data/absent.safetensors")  # no model, so only the records need room
    chosen = parse_limits(["server=2Gi", "device=2Gi", "results=1Mi"])

    assert codes(pod_limits(experiment, chosen, None).warnings) == ["limit-below-estimate"]


def test_says_what_it_cannot_know_until_the_user_decides() -> None:
    experiment = script("/data/absent.safetensors")
    chosen = parse_limits(["server=2Gi", "device=2Gi", "results=2Gi"])

    warnings = pod_limits(experiment, {}, None).warnings

    assert codes(warnings) == ["model-size-unknown", "device-memory-unknown"]
    assert not pod_limits(experiment, chosen, None).warnings


def test_reads_the_local_copy_of_a_model_on_the_data_volume(tmp_path: Path) -> None:
    save_initial({"weight": np.zeros(DIMENSION)}, tmp_path / "large.safetensors")

    limits = pod_limits(script("/data/large.safetensors"), {}, tmp_path)

    assert mebibytes(limits.memory["device"].request) > 512 + 4 * 8  # a script's four models
    assert codes(limits.warnings) == ["device-memory-unknown"]


@pytest.mark.parametrize("text", ["2Gi", "device=512m", "device=0Gi", "device=2", "device=-1Gi"])
def test_refuses_an_invalid_quantity(text: str) -> None:
    with raises("invalid-value", "--limit"):
        parse_limits([text])


def test_refuses_a_limit_for_pods_that_do_not_exist() -> None:
    with raises("conflict", "--limit"):
        pod_limits(script("/data/absent.safetensors"), {"byzantine": MIB}, None)
