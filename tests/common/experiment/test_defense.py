"""Choosing f switches on a defense, and a run has none only if the user says so."""

import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from support.expected_errors import raises
from support.samples import exchanging

from comlad.algorithms.aggregation import (
    AdaptiveRobustClipping,
    Aggregation,
    Mean,
    NearestNeighborMixing,
    TrimmedMean,
)
from comlad.algorithms.aggregation._coordinate_wise import Median
from comlad.algorithms.aggregation._history_filter import HistoryFilter
from comlad.algorithms.estimators import ESTIMATORS
from comlad.algorithms.optimizers import StepCapabilities
from comlad.config.overrides import parse_overrides
from comlad.errors import ConfigError, Notice
from comlad.experiment.defense import gradient_estimator
from comlad.experiment.descriptions import describe_filled_in, describe_surprises
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import changed_tables, read_experiment, write_experiment
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.monitoring.advice.before import before_run
from comlad_server.monitoring.advice.before.weights import sample_weight_warnings
from comlad_server.setup.checks import check_weights
from comlad_server.setup.prepare import prepare

NNM = (NearestNeighborMixing(),)
ARC = (AdaptiveRobustClipping(),)
DEFAULT = Aggregation(HistoryFilter(), ARC)
TRIMMING = Aggregation(TrimmedMean(), NNM)
CLIPPED_TRIMMING = Aggregation(TrimmedMean(), ARC + NNM)
MEAN = Aggregation(Mean())
BASE: dict[str, Any] = {
    "rounds": 2,
    "devices": {"count": 7, "tolerate": 1},
    "problem": {"kind": "linear-regression", "dimension": 4},
    "step": {"learning_rate": 0.01},
}
ATTACKED = BASE | {"devices": {"count": 7, "byzantine": 1}, "attack": {"kind": "sign-flip"}}
WEIGHTED = "problem.kind=softmax-regression problem.data=iris problem.weights=samples"
TWO_CLASSES = "problem.kind=logistic-regression problem.data=breast-cancer"
DRACO = "coding.kind=draco-cyclic coding.load=3"
BATCHES = "problem.kind=softmax-regression problem.data=iris sampling.batch_size=4"
OPTIMIZER = "local.optimizer={kind='sgd',learning_rate=0.1}"
FEDAVG = "preset=fedavg local.steps=2 local.learning_rate=0.01"


def read(settings: str = "", tables: dict[str, Any] = BASE) -> Experiment:
    return read_experiment(changed_tables(tables, parse_overrides(settings.split()), Path.cwd()))


def all_warnings(experiment: Experiment) -> list[Notice]:
    prepared = prepare(experiment)
    check_weights(prepared)
    return [*before_run(prepared), *sample_weight_warnings(prepared)]


@pytest.mark.parametrize(
    "settings",
    [
        "",
        "devices.tolerate=0.2",
        "devices.per_round=5",
        "compressor.kind=random-sparsification compressor.keep=0.5",
        "estimator.kind=ef21 compressor.kind=top-k compressor.keep=0.5",
        "devices.count=4",
        "devices.count=1000",
    ],
)
def test_f_selects_arc_and_the_history_filter(settings: str) -> None:
    experiment = read(settings)

    Simulation(prepare(experiment)).run_round()

    assert experiment.aggregator == DEFAULT
    assert all_warnings(experiment) == []


@pytest.mark.parametrize(
    "settings",
    [
        "local.steps=2",
        OPTIMIZER,
        f"{OPTIMIZER} preset=diloco",
        f"{OPTIMIZER} preset=streaming-diloco",
        f"{OPTIMIZER} preset=robust-fine-tuning",
        "problem={kind='script',initial='initial.safetensors'}",
    ],
)
def test_local_training_gets_the_filter_or_is_clipped_before_trimming(settings: str) -> None:
    assert read(settings).aggregator == DEFAULT
    assert read(f"{settings} devices.count=3").aggregator == CLIPPED_TRIMMING


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("devices.count=6 devices.tolerate=2", TRIMMING),
        ("devices.count=7 devices.tolerate=2", DEFAULT),
        ("devices.per_round=3", TRIMMING),
        ("devices.count=1001", TRIMMING),
        ("devices.count=1001 devices.per_round=1000", DEFAULT),
        (WEIGHTED, TRIMMING),
        (TWO_CLASSES, DEFAULT),
        (f"{TWO_CLASSES} problem.split=dirichlet", TRIMMING),
        (f"{TWO_CLASSES} problem.split=dirichlet coding.load=3", DEFAULT),
        ("problem.kind=softmax-regression problem.data=digits problem.split=dirichlet", DEFAULT),
        (f"{OPTIMIZER} {WEIGHTED}", CLIPPED_TRIMMING),
        (f"{OPTIMIZER} {WEIGHTED} preset=diloco", CLIPPED_TRIMMING),
    ],
)
def test_trims_where_the_filter_does_not_apply(settings: str, expected: Aggregation) -> None:
    assert read(settings).aggregator == expected


def test_refuses_a_key_of_the_trimmed_mean_with_a_remedy_that_works() -> None:
    with pytest.raises(ConfigError, match=r"did you mean .*aggregator.kind = 'trimmed-mean'"):
        read("aggregator.trim=2")

    assert read("aggregator.trim=2 aggregator.kind=trimmed-mean").aggregator.rule == TrimmedMean(2)


@pytest.mark.parametrize(
    ("settings", "is_exposed"),
    [
        ("", True),
        (BATCHES, True),
        ("aggregator.kind=median estimator.kind=momentum", True),
        ("aggregator.kind=median estimator.kind=rosdhb", True),  # its state is on the server
        ("aggregator.kind=median", False),
        ("preset=com-lad", False),
        ("devices.redraw=false", False),
        ("devices.byzantine=0", False),
    ],
)
def test_warns_once_if_redrawn_attackers_leave_a_state(settings: str, is_exposed: bool) -> None:
    warnings = all_warnings(read(f"devices.redraw=true {settings}", ATTACKED))

    codes = [warning.code for warning in warnings if "redraw" in warning.text]
    assert codes == (["undefended"] if is_exposed else [])


@pytest.mark.parametrize("preset", ["com-lad", "byz-dm21"])
def test_the_papers_presets_keep_their_aggregator_with_local_steps(preset: str) -> None:
    assert read(f"{OPTIMIZER} preset={preset}").aggregator == TRIMMING


@pytest.mark.parametrize("preset", ["com-lad", "diloco"])
def test_an_audited_preset_only_clips(preset: str) -> None:
    experiment = read(
        f"{OPTIMIZER} local.optimizer.stateless=true preset={preset} audit.per_round=1"
    )

    assert experiment.aggregator == Aggregation(Mean(), ARC)


def test_an_audited_preset_keeps_a_robust_aggregator_that_the_user_has_adjusted() -> None:
    experiment = read("preset=com-lad audit.per_round=1 aggregator.trim=2")

    assert experiment.aggregator == Aggregation(TrimmedMean(trim=2), NNM)


def test_an_audited_preset_never_gets_the_filter() -> None:
    settings = "local.optimizer.stateless=true preset=diloco audit.per_round=1 aggregator.trim=2"

    assert read(f"{OPTIMIZER} {settings}").aggregator == Aggregation(TrimmedMean(2), ARC + NNM)


class TestWorkerMomentum:
    @pytest.mark.parametrize(
        "settings",
        [
            "",
            "coding.load=3",
            "compressor.dtype=float32",
            "compressor.kind=random-sparsification compressor.keep=0.5",
            "local.steps=1",
            "aggregator.before=[]",
            "problem.weights=samples",
        ],
    )
    def test_is_the_default_for_minibatch_gradients(self, settings: str) -> None:
        experiment = read(f"{BATCHES} {settings}")

        assert experiment.estimator == ESTIMATORS.read({"kind": "momentum", "start": "cold"})
        assert 'estimator.kind = "momentum"' in str(describe_filled_in(experiment))
        assert all_warnings(experiment) == []

    @pytest.mark.parametrize(
        "settings",
        [
            "sampling={}",
            "devices.tolerate=0",
            "devices.per_round=5",
            "devices.per_round=7",
            "local.steps=2",
            OPTIMIZER,
            "step.momentum=0.9",
            "estimator.kind=plain",
            "aggregator.kind=median",
            "preset=com-lad",
            "audit.per_round=1",
            DRACO,
        ],
    )
    def test_is_not_added_otherwise(self, settings: str) -> None:
        assert read(f"{BATCHES} {settings}").estimator == ESTIMATORS.read({"kind": "plain"})

    @pytest.mark.parametrize("step", ["adam", "fedadam", "fedyogi", "normalized-sgd"])
    def test_is_lower_with_normalized_steps(self, step: str) -> None:
        expected = ESTIMATORS.read({"kind": "momentum", "start": "cold", "momentum": 0.5})

        assert read(f"{BATCHES} step.kind={step}").estimator == expected

    def test_is_lower_if_a_plugin_declares_that_it_normalizes(self) -> None:
        @dataclass(frozen=True)
        class SignStep:
            capabilities = StepCapabilities(normalizes=True)

            def __call__(self, model: Any, aggregate: Any, round: int, state: Any) -> Any:
                return model - aggregate / abs(aggregate), state

        experiment = read(BATCHES)
        estimator = gradient_estimator(experiment.devices, experiment.sampling, SignStep())
        assert estimator["momentum"] == 0.5


@pytest.mark.parametrize(("devices", "load"), [(4, 2), (10, 3), (30, 9), (31, 9), (1000, 9)])
def test_the_load_of_low_bandwidth_stops_growing(devices: int, load: int) -> None:
    experiment = read(f"preset=low-bandwidth devices.count={devices}")

    assert write_experiment(experiment)["coding"]["load"] == load


def test_a_fraction_of_the_samples_counts_even_if_it_covers_no_device() -> None:
    assert read(f"{WEIGHTED} devices.tolerate=0.1").aggregator == TRIMMING


@pytest.mark.parametrize("settings", ["", "devices.byzantine=[2]", "devices.byzantine=0"])
def test_simulated_attackers_set_f(settings: str) -> None:
    assert read(settings, ATTACKED).aggregator == DEFAULT


@pytest.mark.parametrize("count", [1, 2])
def test_refuses_too_few_devices_instead_of_falling_back_to_the_mean(count: int) -> None:
    with pytest.raises(ConfigError, match="tolerate must be less than"):
        read(f"devices.count={count}")


def test_an_attack_is_optimized_against_the_default() -> None:
    attack: Any = read("attack.kind=opt-ipm", ATTACKED).attack

    assert attack.aggregator == DEFAULT


def test_says_so_and_saves_the_aggregator() -> None:
    experiment = read()

    saved = read_experiment(write_experiment(experiment))

    assert describe_surprises(experiment) == [
        'the default defense for f > 0 sets aggregator.kind = "history-filter", '
        'aggregator.before = [{kind = "arc"}]'
    ]
    assert saved == experiment
    assert describe_filled_in(saved) is None


@pytest.mark.parametrize("preset", ["", FEDAVG])
@pytest.mark.parametrize("settings", ["devices.tolerate=0", "audit={}", DRACO])
def test_keeps_the_mean_without_f_or_with_another_defense(preset: str, settings: str) -> None:
    experiment = read(f"{preset} {settings}", ATTACKED)

    assert experiment.aggregator == MEAN
    assert not experiment.is_undefended
    assert not any("ignores f" in warning.text for warning in all_warnings(experiment))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("devices.count=3 aggregator.trim=0", Aggregation(TrimmedMean(trim=0), NNM)),
        ("aggregator.before=[]", Aggregation(HistoryFilter())),
        ("aggregator.kind=median", Aggregation(Median())),
        ("aggregator.kind=trimmed-mean", Aggregation(TrimmedMean())),
    ],
)
def test_one_key_changes_one_thing(settings: str, expected: Aggregation) -> None:
    assert read(settings).aggregator == expected


def test_a_new_kind_drops_the_parameters_of_the_default() -> None:
    experiment = read("aggregator.kind=median", BASE | {"aggregator": {"trim": 2}})

    assert experiment.aggregator == Aggregation(Median())


@pytest.mark.parametrize(
    "fix", ["devices.cap=0.3", "problem.weights=scaled", "devices.tolerate=0.2"]
)
def test_each_remedy_for_a_dominant_device_works(fix: str) -> None:
    problem = {"kind": "softmax-regression", "data": "iris", "sizes": [5, 5, 5, 60]}
    tables = BASE | {"devices": {"count": 4, "tolerate": 1}, "problem": problem}

    with pytest.raises(ConfigError, match=r"honest majority.*`cap`.*weights off"):
        all_warnings(read("problem.weights=samples", tables))

    all_warnings(read(f"problem.weights=samples {fix}", tables))


@pytest.mark.parametrize(("kind", "count"), [("trimmed-mean", 1), ("history-filter", 0)])
def test_top_k_gets_no_warning_with_the_filter(kind: str, count: int) -> None:
    tables = exchanging("devices.tolerate=1", f"aggregator.kind={kind}", rounds=20)

    assert len(all_warnings(read_experiment(tables))) == count


class TestFedAvg:
    @pytest.mark.parametrize("tables", [BASE, ATTACKED, BASE | {"aggregator": {"before": []}}])
    def test_is_refused_with_two_lines_that_work(self, tables: dict[str, Any]) -> None:
        tables = changed_tables(tables, parse_overrides(FEDAVG.split()), Path.cwd())

        with raises("missing", "aggregator.kind") as caught:
            read_experiment(tables)

        instruction, *lines = str(caught.value).splitlines()
        assert "at the top of the file" in instruction
        assert "in place of any [aggregator] table" in instruction
        rest = tomli_w.dumps({name: tables[name] for name in tables if name != "aggregator"})
        pasted = [read_experiment(tomllib.loads(f"{line}\n{rest}")) for line in lines]
        assert [experiment.aggregator for experiment in pasted] == [DEFAULT, MEAN]

    @pytest.mark.parametrize("last_table", ["devices", "problem", "local", "step", "evaluation"])
    def test_a_line_at_the_end_of_the_file_is_sent_to_the_top(self, last_table: str) -> None:
        tables = changed_tables(BASE, parse_overrides(FEDAVG.split()), Path.cwd())
        tables.setdefault(last_table, {})["aggregator"] = {"kind": "mean"}

        with pytest.raises(ConfigError, match=r"top of the file|before the first table"):
            read_experiment(tables)

    def test_validated_fedavg_names_its_own_aggregator(self) -> None:
        validation = "problem.kind=softmax-regression problem.validation=samples.csv"

        experiment = read(f"{FEDAVG} preset=validated-fedavg {validation}")

        assert experiment.aggregator.uses_validation


class TestNamedMean:
    @pytest.mark.parametrize(
        "settings",
        [
            "",
            FEDAVG,
            WEIGHTED,
            "devices.tolerate=3 devices.per_round=3",
            "aggregator.kind=mean-of-senders",
            'aggregator.before=[{kind="bucketing"}]',
            'aggregator.before=[{kind="nnm"}]',
        ],
    )
    def test_gets_exactly_one_warning(self, settings: str) -> None:
        (warning,) = all_warnings(read(f"aggregator.kind=mean {settings}"))

        assert warning.code == "undefended"
        assert warning.text.endswith("remove [aggregator] to get the default defense")

    def test_gets_one_warning_with_top_k(self) -> None:
        tables = exchanging("devices.tolerate=1", "aggregator.kind=mean", rounds=20)

        (warning,) = all_warnings(read_experiment(tables))

        assert warning.code == "undefended"

    @pytest.mark.parametrize(
        "settings", ["rounds=0", "devices.tolerate=0", 'aggregator.before=[{kind="arc"}]']
    )
    def test_gets_no_warning_if_it_is_not_exposed(self, settings: str) -> None:
        warnings = all_warnings(read(f"aggregator.kind=mean {settings}"))

        assert not any("[aggregator]" in warning.text for warning in warnings)
