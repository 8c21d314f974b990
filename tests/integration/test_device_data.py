"""Runs in which each device trains on data of its own, which stays with it."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.cluster import (
    PATIENCE_S,
    SMALL,
    devices,
    read_rounds,
    run_summary,
    serving,
    summary_in,
    write_experiment_file,
)
from support.loopback import loopback_server, run_on_loopback
from support.parity import compare_engines
from support.recording import recorded

from comlad.experiment import read_experiment
from comlad_lab.cli import main as comlad
from comlad_server.setup import PreparedRun, prepare, with_device_data

pytestmark = pytest.mark.integration

FEATURES = 6


@pytest.fixture
def files(tmp_path: Path) -> Path:
    """The directory of held-out.csv and, for four devices, own-0.csv to own-3.csv.

    The devices have different numbers of samples, and not all of the three classes.
    """
    rng = np.random.default_rng(5)
    for name, labels in {
        "held-out": "abc" * 7,
        "own-0": "ab" * 10,
        "own-1": "c" * 9,
        "own-2": "abc" * 5,
        "own-3": "cb" * 6,
    }.items():
        rows = [
            ",".join([label, *map(repr, rng.normal("abc".index(label), 1, FEATURES).tolist())])
            for label in labels
        ]
        header = ",".join(["label", *(f"x{column}" for column in range(FEATURES))])
        (tmp_path / f"{name}.csv").write_text("\n".join([header, *rows]))
    return tmp_path


OWN = {"kind": "softmax-regression", "data": "devices", "test": "held-out.csv"}
NETWORK = OWN | {"kind": "torch", "model": "mlp", "device": "cpu"}


def tables(**changes: Any) -> dict[str, Any]:
    return {
        "name": "own-data",
        "rounds": 8,
        "devices": {"count": 4, "deadline_s": PATIENCE_S},
        "problem": OWN,
        "step": {"learning_rate": 0.5},
        **changes,
    }


def local(files: Path, **changes: Any) -> PreparedRun:
    """The experiment with the data of all devices, as `comlad run --data` prepares it."""
    experiment = read_experiment(tables(**changes), files)
    return with_device_data(prepare(experiment), f"{files}/own-{{device}}.csv")


BYZANTINE = {"count": 4, "byzantine": 1, "deadline_s": PATIENCE_S}


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"sampling": {"batch_size": 2}, "estimator": {"kind": "momentum"}},
        {"sampling": {"batch_size": 10}, "estimator": {"kind": "byz-vr-dm21"}},
        {"sampling": {"batch_size": 3}, "local": {"steps": 3}},
        pytest.param({"problem": NETWORK, "sampling": {"batch_size": 4}}, marks=pytest.mark.torch),
        {"devices": BYZANTINE, "attack": {"kind": "label-flip"}},
        {"devices": BYZANTINE, "attack": {"kind": "alie", "z": 1.5}, "sampling": {"batch_size": 2}},
    ],
    ids=[
        "all samples",
        "momentum",
        "dm21",
        "local steps",
        "network",
        "flipped labels",
        "omniscient",
    ],
)
def test_the_run_in_one_process_gives_the_same_model(files: Path, changes: dict[str, Any]) -> None:
    summary = compare_engines(local(files, **changes), files, per_process=2)

    assert summary["loss"]["final"] < summary["loss"]["initial"]
    assert summary["faults"]["missing"] == summary["faults"]["rejected"] == 0


def found_in(record: bytearray, samples: NDArray[Any]) -> list[str]:
    """The forms in which values of these samples are among the bytes."""
    pairs = samples.reshape(-1, 2)  # four bytes of one value could be there by chance
    forms = {
        "float64": [value.tobytes() for value in samples.ravel()],
        "float32": [pair.astype(np.float32).tobytes() for pair in pairs],
        "text": [repr(value).encode()[:12] for value in samples.ravel().tolist()],
    }
    return [form for form, values in forms.items() if any(value in record for value in values)]


@pytest.mark.long
@pytest.mark.parametrize("data", ["own", pytest.param("of the server", marks=pytest.mark.long)])
def test_no_sample_crosses_the_network(files: Path, data: str) -> None:
    own = np.loadtxt(files / "own-0.csv", delimiter=",", skiprows=1, usecols=range(1, FEATURES + 1))
    experiment = tables(devices={"count": 1})
    options: tuple[str, ...] = ("--data", f"{files}/own-0.csv")
    scaled = local(files).device_data["features"][: len(own)]
    if data == "of the server":  # shows that the record has all that is sent
        problem = {"kind": "softmax-regression", "data": f"{files}/own-0.csv", "standardize": False}
        experiment = experiment | {"problem": problem}
        options = ()

    with (
        serving(experiment, files) as server,
        recorded(server.address) as (address, sent, received),
        devices(address, 0, options=options),
    ):
        server.finish()

    record = sent + received
    assert len(record) > 8 * 8 * (FEATURES + 1)  # the models of all rounds
    assert found_in(record, own) == ([] if data == "own" else ["float64"])
    assert found_in(record, scaled) == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("option", "message"),
    [
        (None, "--data"),
        ("bad.csv", r"/bad\.csv.*line 2.*'x0'"),
    ],
)
def test_a_device_refuses_to_train_on_data_that_does_not_fit(
    files: Path, option: str | None, message: str
) -> None:
    header, sample, *_ = (files / "own-0.csv").read_text().splitlines()
    label, _, others = sample.split(",", 2)
    (files / "bad.csv").write_text(f"{header}\n{label},nan,{others}\n")
    options = () if option is None else ("--data", files / option)

    with (
        loopback_server(local(files, devices={"count": 1}), files) as server,
        devices(server.address, 0, options=options) as (process,),
    ):
        _, error = process.communicate(timeout=PATIENCE_S)
        closed = len(server.rounds())

    assert process.returncode == 1
    _run_identity, problem = error.splitlines()
    assert re.match(f"comlad-device: .*{message}", problem)
    assert closed == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("own-1.csv", "{device}"),
        ("x-{device}.csv", "x-0.csv"),
    ],
)
def test_an_omniscient_attacker_needs_the_data_of_all_devices(
    files: Path, source: str, message: str
) -> None:
    changes = {"devices": BYZANTINE | {"byzantine": [1]}, "attack": {"kind": "alie", "z": 1.5}}

    with loopback_server(local(files, **changes), files) as server:
        options = ("--data", source, "--experiment", server.out / "experiment.toml")
        program = "comlad_device.byzantine"
        with devices(server.address, 1, options=options, program=program) as (process,):
            _, error = process.communicate(timeout=PATIENCE_S)

    assert error.splitlines()[-1].startswith("comlad-byzantine: ")
    assert all(fact in error for fact in ("omniscient", message))


@pytest.mark.long
def test_a_device_refuses_data_that_the_experiment_does_not_use(files: Path) -> None:
    experiment = tables(problem={"kind": "softmax-regression"}, devices={"count": 1})

    with (
        loopback_server(experiment, files) as server,
        devices(server.address, 0, options=("--data", "x.csv")) as (process,),
    ):
        _, error = process.communicate(timeout=PATIENCE_S)

    assert process.returncode == 1
    assert error.splitlines()[-1].startswith("comlad-device: --data ")


@pytest.mark.long
def test_without_test_samples_nothing_is_evaluated(
    files: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    problem = {"kind": "softmax-regression", "data": "devices", "classes": ["a", "b", "c"]}
    problem["columns"] = [f"x{column}" for column in range(FEATURES)]
    file = write_experiment_file(files, tables(problem=problem))
    data = ("--data", f"{files}/own-{{device}}.csv")
    out = str(files / "out")

    comlad(["run", str(file), *data, "--out", out, "--per-process", "4"])
    printed = capsys.readouterr().out
    comlad(["report", out, "--replay", *data])

    assert printed.startswith("data: 56 samples of 3 classes in 4 subsets")
    assert re.search(r"metrics +none measured", printed)
    assert "the same model, bit for bit" in capsys.readouterr().out
    assert not any({"loss", "accuracy"} & line.keys() for line in read_rounds(files / "out"))
    assert "loss" not in summary_in(files / "out")


def test_a_replay_names_devices_whose_data_has_changed(
    files: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    prepared = local(files, problem=OWN | {"weights": "samples"})
    run_on_loopback(prepared, files / "out", per_process=2)
    *samples, _ = (files / "own-2.csv").read_text().splitlines()
    (files / "own-2.csv").write_text("\n".join(samples))

    with pytest.raises(SystemExit) as caught:
        comlad(["report", str(files / "out"), "--replay", "--data", prepared.device_source])

    assert caught.value.code == 1
    assert re.search(r"sample counts? of devices? 2\b", capsys.readouterr().out)


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {
            "devices": {"count": 9, "quorum": 2, "deadline_s": 0.2},
            "problem": {"kind": "logistic-regression", "data": "devices", "test": "own-3.csv"},
            "sampling": {"batch_size": 2},
        },
        {"devices": {"count": 9, "quorum": 2, "deadline_s": 0.2, "per_round": 2}},
    ],
    ids=["all in each round", "two in each round"],
)
def test_a_run_is_replayed_without_the_data_of_devices_that_never_joined(
    files: Path, changes: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    changes["estimator"] = {"kind": "momentum"}
    prepared = prepare(read_experiment(tables(**changes), files))
    prepared = replace(prepared, device_source=f"{files}/own-{{device}}.csv")

    with loopback_server(prepared, files) as server, server.devices([1], [3]):
        server.finish()
    comlad(["report", str(server.out), "--replay", "--data", prepared.device_source])

    assert "the same model, bit for bit" in capsys.readouterr().out


WITH_WORKERS = """
import multiprocessing, time
import numpy as np

def sample(seed):
    return np.random.default_rng(seed).normal(size=3)

def samples():
    rows = []
    for method in ("fork", "spawn"):
        with multiprocessing.get_context(method).Pool(1) as pool:
            rows += pool.map(sample, range(4))
    # As a pool does with a busy worker. The signal must end it, and not its parent.
    worker = multiprocessing.get_context("fork").Process(target=time.sleep, args=(1000,))
    worker.start()
    worker.terminate()
    worker.join()
    return np.array(rows), np.arange(8) % 2
"""


@pytest.mark.long
def test_a_data_function_can_start_workers(tmp_path: Path) -> None:
    (tmp_path / "with_workers.py").write_text(WITH_WORKERS)
    data = f"{tmp_path}/with_workers.py:samples"
    problem = OWN | {"test": data}
    file = write_experiment_file(tmp_path, SMALL | {"devices": {"count": 1}, "problem": problem})

    assert run_summary(file, tmp_path / "out", "--data", data)["rounds"] == 10
