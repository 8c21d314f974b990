"""The low-bandwidth examples meet their byte targets, and resume exactly in both engines."""

from pathlib import Path
from typing import Any

import pytest
from support.example_copies import EXAMPLES
from support.expected_errors import raises

from comlad.config.overrides import parse_overrides
from comlad.experiment.files import read_experiment_file
from comlad.problems.datasets import _sources
from comlad_cli.engines.run import Engine, RunSettings, run_prepared
from comlad_server.records.checkpoint_format import checkpoint_path
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

DIGITS = EXAMPLES / "digits" / "low-bandwidth.toml"
NETWORK = EXAMPLES / "neural-network" / "low-bandwidth.toml"
NEEDS_DATA = pytest.mark.skipif(
    not _sources._FASHION_MNIST.is_dir(), reason="needs Debian's package dataset-fashion-mnist"
)


def payload_per_device(summary: dict[str, Any], devices: int = 10) -> float:
    """The payload bytes of one device in both directions, during the whole run."""
    traffic = summary["bytes"]
    return float(traffic["up"]["payload"] + traffic["down"]["payload"]) / devices


def shortened(file: Path, rounds: int, *settings: str) -> PreparedRun:
    return prepare(read_experiment_file(file, parse_overrides([f"rounds={rounds}", *settings])))


def assert_resumes_exactly(prepared: PreparedRun, round: int, directory: Path) -> None:
    """Each engine runs to the end, and then repeats the rounds after a checkpoint."""
    engines: tuple[Engine, ...] = ("inprocess", "processes")
    digests = []
    for engine in engines:
        out = directory / engine
        options: dict[str, Any] = {"per_process": 7, "checkpoint_every": round}

        whole = run_prepared(prepared, out, RunSettings(engine, **options)).to_json()
        checkpoint_path(out, whole["rounds"]).unlink()  # as if the run had been killed
        for name in ("summary.json", "model.npy"):
            (out / name).unlink()
        resumed = run_prepared(prepared, out, RunSettings(engine, resume=True, **options)).to_json()

        assert [restart["round"] for restart in resumed["resumed"]] == [round]
        assert "lost_states" not in resumed
        digests += [whole["model_sha256"], resumed["model_sha256"]]
    assert len(set(digests)) == 1


@pytest.mark.long
def test_digits_needs_at_most_90_bytes_per_device_and_round(tmp_path: Path) -> None:
    summary = run_prepared(prepare(read_experiment_file(DIGITS)), tmp_path, RunSettings()).to_json()

    assert payload_per_device(summary) / summary["rounds"] <= 90


@pytest.mark.long
@pytest.mark.integration
def test_digits_resumes_to_the_same_model_in_both_engines(tmp_path: Path) -> None:
    assert_resumes_exactly(shortened(DIGITS, 20), 11, tmp_path)


def test_resuming_with_more_rounds_names_the_schedule(tmp_path: Path) -> None:
    run_prepared(shortened(DIGITS, 2), tmp_path, RunSettings(checkpoint_every=1))

    # The preset's momentum differs too, but restoring it would not help.
    with raises("mismatch", "step.cosine"):
        run_prepared(shortened(DIGITS, 100), tmp_path, RunSettings(resume=True))


@pytest.mark.long
@pytest.mark.integration
def test_devices_that_miss_rounds_give_the_same_model_in_both_engines(tmp_path: Path) -> None:
    assert_resumes_exactly(shortened(DIGITS, 20, "devices.per_round=7"), 11, tmp_path)


@NEEDS_DATA
@pytest.mark.torch
@pytest.mark.long
def test_the_network_needs_250_times_fewer_bytes_than_float32(tmp_path: Path) -> None:
    # The mask visits every coordinate once in 17 rounds, and only the first round differs.
    first, later = (
        run_prepared(shortened(NETWORK, rounds), tmp_path / str(rounds), RunSettings()).to_json()
        for rounds in (1, 18)
    )

    per_round = (payload_per_device(later) - payload_per_device(first)) / 17
    assert read_experiment_file(NETWORK).rounds == 200
    assert payload_per_device(first) + 199 * per_round <= 200 * 636_090 / 250


@NEEDS_DATA
@pytest.mark.torch
@pytest.mark.long
@pytest.mark.integration
def test_the_network_resumes_to_the_same_model_in_both_engines(tmp_path: Path) -> None:
    assert_resumes_exactly(shortened(NETWORK, 5, "evaluation.samples=100"), 3, tmp_path)
