"""Runs with `[problem] weights = "samples"`, also with devices that claim impossible numbers."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.cluster import PATIENCE_S, SAFE_DEADLINE_S, read_rounds, wait_until
from support.loopback import loopback_server
from support.parity import compare_engines, run_simulated
from support.scripts import table_script
from support.scripts.stranger import Stranger, join, request

from comlad.experiment.toml_tables import read_experiment
from comlad.wire.control import ReadyClaims, encode_ready
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_cli.main import main
from comlad_device.client import attempt
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_server.records.round_record import read_participation
from comlad_server.setup.description import describe_run
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.integration

SIZES = (8, 12, 16, 90)
DEVICES = {"count": 4, "deadline_s": PATIENCE_S, "tolerate": 0.25}
UNCAPPED = DEVICES | {"cap": 1.0}
WEIGHTED = {"weights": "samples"}


def prepared(directory: Path, problem: dict[str, Any], **changes: Any) -> PreparedRun:
    """Four devices, among which the server splits the samples."""
    labels = np.arange(sum(SIZES)) % 2
    features = np.random.default_rng(2).normal(labels[:, None], 1, (len(labels), 40))
    file = directory / "all.npz"
    np.savez(file, x_train=features, y_train=labels, x_test=features[:4] + 1, y_test=labels[:4])
    shared = {"kind": "softmax-regression", "data": str(file), "sizes": SIZES}
    tables = {
        "rounds": 6,
        "devices": UNCAPPED if problem == WEIGHTED else DEVICES,
        "problem": shared | problem,
        "aggregator": {"kind": "mean"},
        "step": {"learning_rate": 0.05},
        **changes,
    }
    return prepare(read_experiment(tables))


def with_scripts(
    directory: Path, *behaviors: str, devices: dict[str, Any] = UNCAPPED, **changes: Any
) -> PreparedRun:
    """Four scripts, which have their own samples and claim their counts."""
    table_script.write_samples(directory, SIZES)
    tables = {
        "rounds": 6,
        "devices": devices | {"command": table_script.command(directory, *behaviors)},
        "problem": table_script.problem(directory, "samples"),
        "aggregator": {"kind": "mean"},
        "step": {"learning_rate": 0.05},
        **changes,
    }
    return prepare(read_experiment(tables))


def claimed(out: Path) -> list[list[int]]:
    """For each round the number of samples that each device claims."""
    lines = [line["claimed"]["samples"] for line in read_rounds(out)]
    return [[of_device[str(device)] for device in range(4)] for of_device in lines]


def replayed(experiment: PreparedRun, out: Path, rounds: int) -> str:
    """The digest of the model of an in-process run with the participation of the run in `out`."""
    with (out / "rounds.jsonl").open() as lines:
        participation = read_participation(lines, 4, rounds)
    settings = RunSettings(participation=participation)
    return run_prepared(experiment, out.parent / "replayed", settings).model_sha256


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({}, marks=pytest.mark.long),
        pytest.param(
            {"compressor": {"kind": "random-sparsification", "keep": 4}}, marks=pytest.mark.long
        ),
        pytest.param(
            {"estimator": {"kind": "byz-dm21"}, "compressor": {"kind": "top-k", "keep": 20}},
            marks=pytest.mark.long,
        ),
        {
            "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
            "local": {"steps": 2},
        },
    ],
    ids=["dense", "sparse", "estimator", "robust"],
)
def test_both_engines_give_the_same_model(tmp_path: Path, changes: dict[str, Any]) -> None:
    weighted, equal = (prepared(tmp_path, each, **changes) for each in (WEIGHTED, {}))

    summary = compare_engines(weighted, tmp_path, per_process=2)

    assert summary["model_sha256"] != run_simulated(equal, tmp_path / "equal")["model_sha256"]
    assert claimed(tmp_path / "networked")[0] == [*SIZES]


def claim(monkeypatch: pytest.MonkeyPatch, device: int, *samples: int) -> None:
    """Let a device of this process claim other numbers of samples."""

    def encode(own: ReadyClaims) -> bytes:
        return encode_ready(
            ReadyClaims(samples if own.samples == (SIZES[device],) else own.samples)
        )

    monkeypatch.setattr(attempt, "encode_ready", encode)


@pytest.mark.long
def test_both_engines_weight_a_central_split(tmp_path: Path) -> None:
    tables = {
        "rounds": 4,
        "devices": DEVICES | {"byzantine": [1]},
        "problem": {"kind": "softmax-regression", "data": "wine", "sizes": SIZES} | WEIGHTED,
        "aggregator": {"kind": "trimmed-mean"},
        "attack": {"kind": "sign-flip"},
        "step": {"learning_rate": 0.05},
    }

    weights = compare_engines(prepare(read_experiment(tables)), tmp_path, per_process=2)["weights"]

    assert [*weights["by_device"].values()] == [*SIZES]
    assert (weights["tolerated"], weights["unprotected"]) == (31, [3])


@pytest.mark.long
def test_a_device_that_states_more_than_its_certified_number_is_named(tmp_path: Path) -> None:
    devices = DEVICES | {"samples": SIZES}
    experiment = with_scripts(tmp_path, f"claim:0:{10**12}", devices=devices)

    with loopback_server(experiment, tmp_path) as server, server.devices([0], [1], [2], [3]):
        summary = server.finish()

    assert claimed(server.out)[-1] == [10**12, 12, 16, 90]
    assert (summary["weights"]["overstated"], server.count("warning")) == ([0], 1)
    honest = with_scripts(tmp_path, devices=devices)
    truthful = run_prepared(honest, tmp_path / "truthful", RunSettings()).model_sha256
    assert summary["model_sha256"] == replayed(experiment, server.out, 6) == truthful


def test_a_count_that_changes_during_its_first_round_is_replayed(tmp_path: Path) -> None:
    experiment = prepared(tmp_path, WEIGHTED, rounds=1, devices=UNCAPPED | {"quorum": 4})

    with loopback_server(experiment, tmp_path) as server, server.devices([0, 1, 2]):
        with Stranger(server.address) as stranger:
            stranger.send(join([3]))
            stranger.read()
            stranger.send(request(ready={"samples": [5]}))
            stranger.read_round()
        wait_until(lambda: server.count("gone") > 0, "the disconnect")
        with server.devices([3]):
            summary = server.finish()

    assert summary["weights"]["by_device"]["3"] == 90
    assert summary["model_sha256"] == replayed(experiment, server.out, 1)


@pytest.mark.long
def test_certified_numbers_let_a_run_continue_that_a_false_one_stopped(tmp_path: Path) -> None:
    def experiment(rounds: int, **keys: Any) -> PreparedRun:
        # The quorum prevents a step without device 3 if that device is slow.
        devices = DEVICES | {"tolerate": 1, "quorum": 4, "too_few": "skip"} | keys
        rule = {"kind": "trimmed-mean"}
        return with_scripts(
            tmp_path, f"claim:3:{10**9}", rounds=rounds, devices=devices, aggregator=rule
        )

    stopped = experiment(1, cap=1.0, deadline_s=SAFE_DEADLINE_S)  # saves the number
    for each in (stopped, experiment(3, samples=[16] * 4)):
        with (
            loopback_server(each, tmp_path, resume=each is not stopped) as server,
            server.devices([0], [1], [2], [3]),
        ):
            summary = server.finish()

    assert (summary["rounds"], summary["skipped"]["rounds"]) == (3, 1)
    assert summary["weights"]["overstated"] == [3]


def test_the_default_cap_of_each_draw_is_announced(tmp_path: Path) -> None:
    def lines(**keys: Any) -> str:
        devices = DEVICES | {"tolerate": 1} | keys
        lines = describe_run(with_scripts(tmp_path, devices=devices))
        return "\n".join(line.text for line in lines)

    assert "capped at 1/3 of a round's weight" in lines(per_round=3)
    assert "capped" not in lines(per_round=3, samples=SIZES)
    assert "capped" not in lines()


@pytest.mark.long
def test_the_default_cap_is_reported_and_survives_a_resume_and_a_replay(tmp_path: Path) -> None:
    devices = DEVICES | {"tolerate": 1}
    for rounds, resume in ((3, False), (6, True)):
        experiment = with_scripts(tmp_path, rounds=rounds, devices=devices)
        with (
            loopback_server(experiment, tmp_path, resume=resume) as server,
            server.devices([0], [1], [2], [3]),
        ):
            summary = server.finish()

    whole = run_prepared(experiment, tmp_path / "whole", RunSettings()).to_json()
    assert summary["weights"] == whole["weights"]
    assert summary["weights"]["capped"] == [1, 2, 3]
    assert server.count("warning") == 1  # for all three devices
    assert summary["model_sha256"] == whole["model_sha256"] == replayed(experiment, server.out, 6)


@pytest.mark.long
def test_a_round_waits_for_a_large_device(tmp_path: Path) -> None:
    devices = DEVICES | {"samples": SIZES, "quorum": 3, "deadline_s": 0.1}
    experiment = prepared(tmp_path, WEIGHTED, devices=devices, aggregator={"kind": "trimmed-mean"})

    with loopback_server(experiment, tmp_path) as server, server.devices([0, 1, 2]):
        wait_until(lambda: server.count("repeated") > 0, "a repetition")
        with server.devices([3]):
            summary = server.finish()

    assert "skipped" not in summary
    assert "3" not in summary["faults"]["by_device"]
    assert replayed(experiment, server.out, 6) == summary["model_sha256"]


@pytest.mark.parametrize("samples", [[0], []], ids=["zero", "none"])
def test_a_device_without_samples_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, samples: list[int]
) -> None:
    claim(monkeypatch, 3, *samples)

    with loopback_server(prepared(tmp_path, WEIGHTED), tmp_path) as server:
        with pytest.raises(ServerRefusedError) as caught:
            server.connect([3]).result(PATIENCE_S)
        server.stop()

    assert str(caught.value).startswith("INVALID_ARGUMENT: ")
    assert "samples" in str(caught.value)
    assert server.count("ready") == 0


@pytest.mark.long
def test_the_number_that_a_device_claims_after_it_reconnects_becomes_its_weight(
    tmp_path: Path,
) -> None:
    endless = with_scripts(tmp_path, rounds=10**6)

    with loopback_server(endless, tmp_path) as server, server.devices([0], [1], [2]):
        with server.devices([3]):
            wait_until(lambda: len(server.rounds()) > 10, "some rounds")
        changed = server.connect([3], script=table_script.command(tmp_path, "claim:3:5"))
        wait_until(lambda: server.rounds()[-1].participation.samples[3] == 5, "the new number")
        summary = server.stop()
        changed.cancel()

    lines = claimed(server.out)
    change = lines.index([8, 12, 16, 5])
    assert lines == [[*SIZES]] * change + [[8, 12, 16, 5]] * (len(lines) - change)
    assert summary["weights"]["by_device"]["3"] == 5
    short = with_scripts(tmp_path, rounds=summary["rounds"])
    assert replayed(short, server.out, summary["rounds"]) == summary["model_sha256"]


@pytest.mark.long
def test_a_resumed_run_gives_the_same_model(tmp_path: Path) -> None:
    changes = {"estimator": {"kind": "ef21"}, "compressor": {"kind": "top-k", "keep": 20}}
    for rounds, resume in ((3, False), (6, True)):
        experiment = prepared(tmp_path, WEIGHTED, rounds=rounds, **changes)
        with (
            loopback_server(experiment, tmp_path, resume=resume) as server,
            server.devices([0], [1, 2], [3]),
        ):
            summary = server.finish()

    whole = run_simulated(experiment, tmp_path / "whole")
    assert summary["model_sha256"] == whole["model_sha256"]
    assert summary["claimed"] == whole["claimed"]
    assert summary["claimed"]["3"] == {"samples": 90}


def test_a_replay_fails_if_the_number_of_samples_has_changed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    header, *rows = ["x,label", *(f"{row * 7 % 10},{row % 2}" for row in range(50))]
    file = tmp_path / "all.csv"
    file.write_text("\n".join([header, *rows]))
    problem = {"kind": "softmax-regression", "data": str(file)} | WEIGHTED
    tables = {"rounds": 2, "devices": {"count": 1}, "problem": problem}
    tables["step"] = {"learning_rate": 0.05}
    run_simulated(prepare(read_experiment(tables)), tmp_path / "out")
    file.write_text("\n".join([header, *rows[:-5]]))

    with pytest.raises(SystemExit, match="1"):
        main(["report", str(tmp_path / "out"), "--replay"])

    assert "A DIFFERENT MODEL" in capsys.readouterr().out
