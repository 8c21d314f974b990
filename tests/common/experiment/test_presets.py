"""Presets, and the rule that no other key changes a different table."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tomli_w
from support.expected_errors import raises
from support.overrides import with_assignments
from support.samples import draws, exchanging, first_plan, fresh_rng, payloads_for
from support.simulated_rounds import simulate

import comlad
from comlad.errors import ErrorCode
from comlad.experiment.descriptions import describe_filled_in
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import read_experiment, write_experiment
from comlad_cli.main import main
from comlad_cli.study.command import Changes
from comlad_server.monitoring.advice.before import before_run
from comlad_server.setup.prepare import prepare

ROBUST = "preset=robust-fine-tuning"
ATTACK = "devices.byzantine=1 attack.kind="
DIGITS: dict[str, Any] = {
    "rounds": 1,
    "devices": {"count": 3},
    "problem": {"kind": "softmax-regression", "sizes": [10, 20, 70]},
}
SGD = 'local.optimizer={kind="sgd",learning_rate=0.1}'
ENOUGH_ROUNDS = 20  # to send every parameter


def method_line(experiment: Experiment) -> str | None:
    line = describe_filled_in(experiment)
    return line.text if line else None


def prepared(settings: str = "", **changes: Any) -> Experiment:
    return prepare(read_experiment(exchanging(*settings.split(), **changes))).experiment


def written(settings: str = "", **changes: Any) -> dict[str, Any]:
    experiment = prepared(settings, **changes)
    assert read_experiment(write_experiment(experiment)) == experiment
    return write_experiment(experiment)


class TestOneKeyChangesOneThing:
    @pytest.mark.parametrize("settings", [SGD, "audit={}"])
    @pytest.mark.parametrize("f", [0, 1])
    def test_leaves_the_other_tables_alone(self, settings: str, f: int) -> None:
        # The default aggregator depends on whether audits defend the run.
        own = ["step.learning_rate=1", f"devices.tolerate={f}", "aggregator.kind=mean"]
        tables = with_assignments(DIGITS, own)

        before, after = (
            write_experiment(prepare(read_experiment(each)).experiment)
            for each in (tables, with_assignments(tables, [settings]))
        )

        (changed,) = (name for name in after if after[name] != before.get(name))
        assert settings.startswith(changed)

    def test_a_local_optimizer_does_not_clip(self) -> None:
        tables = written("step.learning_rate=1", preset=None)

        assert tables["local"]["optimizer"]["clip"] == 0

    def test_audit_reports_that_it_chooses_the_cpu(self) -> None:
        problem = {"kind": "torch", "model": "mlp"}
        tables = DIGITS | {"problem": problem, "step": {"learning_rate": 1}, "audit": {}}

        assert method_line(read_experiment(tables)) == '[audit] sets problem.device = "cpu"'


@pytest.mark.parametrize("local", ["local.learning_rate=0.1", SGD])
def test_fedavg_averages_the_local_models_by_sample_count(local: str) -> None:
    tables = with_assignments(DIGITS, ["preset=fedavg", "local.steps=3", local])
    tables["compressor"] = {"dtype": "float64"}
    run = prepare(read_experiment(tables))
    models = np.zeros((3, run.objective.dimension))
    for device in range(3):
        for _ in range(3):
            models[device] -= 0.1 * run.objective.gradients(models[device], np.array([device]))[0]

    ((state, _),) = simulate(run)

    assert state.model == pytest.approx([0.1, 0.2, 0.7] @ models)
    assert not before_run(run)


@pytest.mark.parametrize(
    "setting", ["rounds=1", "coding.load=5", "audit.per_round=1", 'problem={kind="least-squares"}']
)
def test_lad_differs_from_com_lad_only_in_its_compressor(setting: str) -> None:
    def resolved(preset: str) -> dict[str, Any]:
        settings = [f"preset={preset}", "devices={count=10, tolerate=3}", setting]
        tables = with_assignments(DIGITS | {"problem": {"kind": "softmax-regression"}}, settings)
        return write_experiment(prepare(read_experiment(tables)).experiment)

    lad = resolved("lad")
    com_lad = resolved("com-lad")

    assert {key for key in lad if lad[key] != com_lad[key]} - {"preset"} == {"compressor"}
    assert lad["compressor"] == {"kind": "identity", "dtype": com_lad["compressor"]["dtype"]}


def test_lad_uploads_four_bytes_per_parameter() -> None:
    run = prepare(read_experiment(DIGITS | {"preset": "lad"}))

    payloads = payloads_for(run, first_plan(run))

    # Softmax regression on the digits has 650 parameters.
    assert {len(payload.value_bytes) for payload in payloads} == {4 * 650}


@pytest.mark.parametrize("setting", ["coding.load=2", 'problem={kind="least-squares"}'])
def test_fedavg_omits_weights_that_are_not_supported(setting: str) -> None:
    tables = with_assignments(DIGITS, ["preset=fedavg", SGD, setting])

    assert "weights" not in write_experiment(read_experiment(tables))["problem"]


@pytest.mark.parametrize(
    ("settings", "aggregator"),
    [
        ("", "mean-of-senders"),
        (f"{ROBUST} devices.tolerate=1", "history-filter"),
        (f"{ROBUST} devices.tolerate=1 aggregator.kind=median", "median"),
        (f"{ROBUST} devices.tolerate=0", "mean"),
        ("preset=diloco", "mean"),
        ("preset=diloco preset.bits=2", "mean"),
        ("preset=fedavg", "mean"),
    ],
)
def test_chooses_components_without_a_warning(settings: str, aggregator: str) -> None:
    tables = written(settings, rounds=ENOUGH_ROUNDS)

    assert tables["aggregator"]["kind"] == aggregator
    assert not before_run(prepare(prepared(settings, rounds=ENOUGH_ROUNDS)))


@pytest.mark.parametrize(
    "setting",
    [
        "local.optimizer.clip=0.0",
        "estimator.decay=0.5",
        'estimator.kind="ef21"',
        'compressor.kind="scaled-sign"',
    ],
)
def test_never_overrides_a_key(setting: str) -> None:
    tables = written(setting)
    key = setting.partition("=")[0]

    assert with_assignments(tables, [setting]) == tables
    assert not any(key in keys for keys in prepared(setting).filled_in.values())


@pytest.mark.parametrize("kind", ["trimmed-mean", "median"])
def test_adds_no_pre_aggregator_to_a_chosen_aggregator(kind: str) -> None:
    tables = written(f"{ROBUST} devices.tolerate=1 aggregator.kind={kind}")

    assert not tables["aggregator"].get("before")


@pytest.mark.parametrize("setting", ["compressor.keep=0.5", "estimator.decay=0.5"])
def test_derives_its_defaults_only_from_its_own_keys(setting: str) -> None:
    before = written(ROBUST)
    after = written(f"{ROBUST} {setting}")

    assert [name for name in after if after[name] != before[name]] == [setting.partition(".")[0]]


def test_passes_compressor_keys_to_the_sparsifier() -> None:
    sparsifier, _ = written("compressor.keep=0.5")["compressor"]

    assert (sparsifier["kind"], sparsifier["keep"]) == ("top-k", 0.5)


def test_sets_no_batch_size_for_a_problem_without_samples() -> None:
    experiment = prepared(problem={"kind": "quadratic"})

    assert experiment.sampling.batch_size is None


def test_is_named_once_even_if_it_is_overridden() -> None:
    line = method_line(prepared("aggregator.kind=median"))

    assert line == 'preset "sparseloco" is overridden by your settings in [aggregator]'


def test_is_named_once_by_the_command_and_the_function(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (file := tmp_path / "run.toml").write_text(tomli_w.dumps(exchanging(rounds=1)))

    main(["run", str(file), "--engine", "inprocess", "--out", str(tmp_path / "out")])
    assert capsys.readouterr().out.count('preset "sparseloco"') == 1
    comlad.run(file)
    assert capsys.readouterr().err.count('preset "sparseloco"') == 1
    main(["list", "presets"])
    assert "robust-fine-tuning" in capsys.readouterr().out


def test_is_varied_by_a_study(tmp_path: Path) -> None:
    axis = {"a": {"preset": {"bits": 4}}, "b": {"preset": "diloco"}}
    experiment = {key: table for key, table in exchanging().items() if key not in ("name", "seed")}
    file = tmp_path / "study.toml"
    file.write_text(tomli_w.dumps({"experiment": experiment, "axis": {"method": axis}}))

    variants = [read_experiment(each.tables) for each in Changes([]).read(file).variants()]

    assert [each.downlink.bits for each in variants] == [4, None]


@pytest.mark.parametrize("bits", [1, 8, 32])
@pytest.mark.parametrize("kind", ["robust-fine-tuning", "sparseloco"])
def test_sends_the_requested_bits_per_parameter(kind: str, bits: int) -> None:
    preset = {"kind": kind, "bits": bits, "bits_per_parameter": 0.3}
    compressor = read_experiment(exchanging(preset=preset)).compressor

    payload = compressor.compress(fresh_rng().normal(size=10**5), draws(0, bytes(16)))

    size = len(payload.value_bytes) + len(payload.index_bytes)
    assert 8 * size / 10**5 == pytest.approx(0.3, rel=0.03)


@pytest.mark.parametrize(
    ("settings", "bits"), [("", 2), ("step.momentum=0.5", 8), ("preset.downlink_bits=32", None)]
)
def test_compresses_the_downlink(settings: str, bits: int | None) -> None:
    assert written(settings)["downlink"].get("bits") == bits


@pytest.mark.parametrize(
    ("setting", "decay"),
    [("bits_per_parameter=0.156", 0.796), ("bits_per_parameter=2", 0), ("decay=0.9", 0.9)],
)
def test_round_robin_has_a_rate_of_1_for_any_decay(setting: str, decay: float) -> None:
    tables = written(f"{ROBUST} preset.{setting}")

    assert tables["estimator"]["decay"] == pytest.approx(decay, abs=1e-3)
    assert tables["step"]["learning_rate"] == 1


@pytest.mark.parametrize(
    ("settings", "code", "key", "fact"),
    [
        ("local={}", "missing", "local.optimizer", "adamw"),
        ("preset.bits_per_parameter=3", "invalid-value", "preset.bits_per_parameter", "2"),
        ("preset.bits=0.156", "invalid-value", "preset.bits", "bits_per_parameter"),
        ("preset.decay=2", "invalid-value", "preset.decay", "1"),
        ("preset.chunk=16", "invalid-value", "preset.chunk", "65"),
        ("preset=diloco preset.decay=1", "unknown-name", "preset.decay", "diloco"),
        ("preset=3", "wrong-type", "preset", "must be a table"),
        ("local.optimizer.clip=-1", "invalid-value", "local.optimizer.clip", "-1"),
    ],
)
def test_refuses(settings: str, code: ErrorCode, key: str, fact: str) -> None:
    with raises(code, key) as caught:
        prepared(settings)

    assert fact in str(caught.value)


@pytest.mark.parametrize(
    ("settings", "code", "fact"),
    [
        ("devices.tolerate=1", "undefended", "common mask"),
        (ROBUST, "tolerate-not-set", "devices.tolerate"),
        ('aggregator.before=[{kind="nnm"}] devices.tolerate=1', "undefended", "[aggregator]"),
    ],
)
def test_warns(settings: str, code: str, fact: str) -> None:
    (warning,) = before_run(
        prepare(read_experiment(exchanging(*settings.split(), rounds=ENOUGH_ROUNDS)))
    )

    assert warning.code == code
    assert fact in warning.text


@pytest.mark.parametrize(("kind", "expected"), [("top-k", ["undefended"]), ("round-robin", [])])
def test_a_common_mask_ends_the_warning_about_top_k(kind: str, expected: list[str]) -> None:
    tables = exchanging(
        "devices.tolerate=1",
        f"compressor={{kind='{kind}',keep=0.1}}",
        "estimator.kind=ef14",
        "step.learning_rate=1",
        "aggregator={kind='mean-of-senders',before=[{kind='arc'}]}",
        preset=None,
        rounds=ENOUGH_ROUNDS,
    )

    warnings = before_run(prepare(read_experiment(tables)))

    assert [warning.code for warning in warnings] == expected


def test_does_not_warn_of_top_k_if_the_aggregator_gets_dense_estimates() -> None:
    settings = "estimator.kind=byz-dm21", "aggregator.kind=median", "devices.tolerate=1"

    assert not before_run(prepare(read_experiment(exchanging(*settings, rounds=ENOUGH_ROUNDS))))


def test_low_bandwidth_refuses_a_mask_that_does_not_fit_its_step() -> None:
    tables = {
        "rounds": 100,
        "preset": "low-bandwidth",
        "devices": {"count": 10},
        "problem": {"kind": "softmax-regression", "data": "digits"},
        "compressor": {"keep": 0.02},
    }

    with raises("conflict", "preset.bits_per_parameter"):
        read_experiment(tables)
