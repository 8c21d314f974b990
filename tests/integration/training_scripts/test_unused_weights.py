"""Signs turn tiny updates into full steps, but the weights that no data uses stay in place."""

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.example_copies import EXAMPLES
from support.notices import codes
from support.simulated_rounds import simulate

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad.wire.arrays import encode_dataset
from comlad.wire.control import parse_response
from comlad.wire.welcome import decode_welcome
from comlad_cli.check.command import check_script
from comlad_server.monitoring.advice.before import before_run
from comlad_server.network.connections.welcome import encode_welcome
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

IGNORED = "optimizer-setting-ignored"
DECAY = {"kind": "sgd", "learning_rate": 0.1, "weight_decay": 1e-3}
LOW_BANDWIDTH = {"preset": "low-bandwidth"}
DENSE_VOTE = {"aggregator": {"kind": "majority-vote"}, "step": {"learning_rate": 0.01}}
SCALED_SIGN = {
    "compressor": {"kind": "scaled-sign"},
    "estimator": {"kind": "plain", "biased": True},
    "aggregator": {"kind": "median"},
    "step": {"learning_rate": 1.0},
}
# A numpy script whose data uses only the first row. Its learning rate is too small for a vote.
SCRIPT = """
import comlad, numpy as np
model = {"table": np.linspace(0.5, 1, 400, dtype="float32").reshape(50, 8)}
with comlad.join(model) as run:
    for round in run:
        round.subsets
        model["table"] *= 1 - 1e-4
        model["table"][0] += 3e-4
        round.send()
"""
START = np.linspace(0.5, 1, 400, dtype="float32").reshape(50, 8)


def digits(method: dict[str, Any], optimizer: dict[str, Any] = DECAY) -> PreparedRun:
    tables = {
        "rounds": 40,
        "devices": {"count": 3, "byzantine": 1},
        "problem": {"kind": "softmax-regression", "data": "digits", "split": "iid"},
        "sampling": {"batch_size": 8},
        "local": {"steps": 2, "optimizer": optimizer},
        "attack": {"kind": "gaussian"},
    }
    return prepare(read_experiment(tables | method))


@pytest.mark.parametrize("method", [LOW_BANDWIDTH, DENSE_VOTE, SCALED_SIGN])
def test_weight_decay_spares_the_weights_of_blank_pixels(
    method: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    run = digits(method)
    start = np.ones(run.objective.dimension, run.objective.dtype)
    is_blank = ~run.objective.gradients(start, np.arange(3)).any(axis=0)
    monkeypatch.setattr(PreparedRun, "initial_model", lambda _: start)

    *_, (state, _) = simulate(run)

    distances = np.abs(state.model - start)
    longest_step = 2 / np.sqrt(len(start))  # the first step of the preset
    assert distances[is_blank].max() < longest_step < distances.max()


def test_a_chosen_decay_gets_a_warning_until_it_is_zero() -> None:
    assert IGNORED in codes(before_run(digits(LOW_BANDWIDTH)))
    assert IGNORED not in codes(before_run(digits(LOW_BANDWIDTH, DECAY | {"weight_decay": 0})))
    assert IGNORED not in codes(before_run(digits({"preset": "robust-fine-tuning"})))
    assert IGNORED not in codes(before_run(digits({"preset": {"kind": "diloco", "bits": 4}})))


@pytest.mark.parametrize(
    ("optimizer", "keeps_unused"),
    [
        pytest.param({"kind": "adamw", "learning_rate": 1e-3}, False, marks=pytest.mark.torch),
        (DECAY, True),
    ],
)
def test_only_a_chosen_decay_adds_a_field_that_older_devices_refuse(
    optimizer: dict[str, Any], keeps_unused: bool
) -> None:
    run = digits(LOW_BANDWIDTH, optimizer)

    data = encode_welcome(run, [0], encode_dataset(run.data.train).digest())

    local = decode_welcome(parse_response(data).welcome).local
    assert local == run.experiment.local  # which audits replay
    assert local.keeps_unused is keeps_unused


def test_audits_replay_the_skipped_decay(caplog: pytest.LogCaptureFixture) -> None:
    changes = {
        "rounds": 4,
        "local.optimizer": DECAY | {"stateless": True},
        "estimator": {"kind": "plain", "biased": True},
        "audit.per_round": 10,
    }

    comlad.run(EXAMPLES / "digits/low-bandwidth.toml", changes, progress=False)

    assert caplog.text.count("was caught") == 3  # the attackers, and no honest device


@pytest.fixture
def experiment(tmp_path: Path) -> Path:
    (tmp_path / "train.py").write_text(SCRIPT)
    comlad.save_initial({"table": START}, tmp_path / "initial.safetensors")
    file = tmp_path / "experiment.toml"
    file.write_text(
        'rounds = 40\npreset = "low-bandwidth"\n'
        f"devices = {{ count = 1, command = ['{sys.executable}', 'train.py'] }}\n"
        'problem = { kind = "script", initial = "initial.safetensors" }\n'
    )
    return file


@pytest.mark.integration
@pytest.mark.parametrize("engine", ["inprocess", "processes"])
def test_a_script_keeps_its_unused_rows(experiment: Path, engine: Any) -> None:
    result = comlad.run(experiment, engine=engine, progress=False)

    distances = np.abs(result.model.reshape(START.shape) - START)
    assert distances[1:].max() < 2 / np.sqrt(START.size) < distances[0].min()


@pytest.mark.integration
def test_the_check_knows_about_the_vote(
    experiment: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    check_script(
        (),
        experiment=experiment,
        overrides=(),
        device=0,
        devices=None,
        strict=False,
        verbose=False,
        as_json=True,
    )

    assert capfd.readouterr().out.count("ignores its learning rate") == 1
