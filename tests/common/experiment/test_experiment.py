from typing import Any, ClassVar

import pytest
from support.expected_errors import raises
from support.samples import small, tables, with_estimator

from comlad.algorithms.estimators import ESTIMATORS, ByzVrMarina, Plain
from comlad.algorithms.estimators._unbiased import ByzDashaPage
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.experiment.toml_tables import read_experiment, write_experiment
from comlad_server.setup.prepare import prepare


def test_needs_an_attack_for_byzantine_devices() -> None:
    with raises("missing", "attack"):
        small(attack=None)


def test_needs_a_program_in_an_attack_command() -> None:
    with raises("invalid-value", "command"):
        ExternalAttack(())


@pytest.mark.parametrize("seed", [0, 2**63 - 1])
def test_accepts_every_seed_that_toml_can_write(seed: int) -> None:
    assert small(f"seed={seed}").experiment.seed == seed


def test_prepare_loads_the_data() -> None:
    prepared = small()

    assert prepared.objective.dimension == 6
    assert sorted(prepared.data.train) == ["features", "targets"]


def test_prepare_checks_the_experiment_against_its_data() -> None:
    experiment: Experiment = read_experiment(tables("compressor.keep=7"))

    with raises("invalid-value", "compressor.keep"):
        prepare(experiment)


class TestResolvedEstimator:
    """Its defaults follow from δ of the compressor and from b/m, which need the data."""

    SPARSE: ClassVar[dict[str, Any]] = {"kind": "random-sparsification", "keep": 4}  # δ = 1/2
    WHOLE: ClassVar[dict[str, Any]] = {"compressor": {"kind": "identity"}}
    QUARTER: ClassVar[dict[str, Any]] = {  # one of four samples
        "problem": {"kind": "least-squares", "samples": 20, "dimension": 30},
        "sampling": {"batch_size": 1},
    }

    @pytest.mark.parametrize(
        ("kind", "changes", "expected"),
        [
            ("byz-vr-marina", {}, {"probability": 2 / 3}),
            ("byz-vr-marina", WHOLE, {"probability": 1.0}),
            ("byz-vr-marina", QUARTER | WHOLE, {"probability": 1 / 4}),
            ("byz-dasha-page", {}, {"probability": 1 / 2, "eta": 1 / 2}),
            (
                "byz-dasha-page",
                QUARTER | WHOLE,
                {"probability": 1 / 5, "eta": 1.0},
            ),
            ("diana", {}, {"rate": 2 / 3}),
            ("diana", WHOLE, {"rate": 1.0}),
        ],
    )
    def test_derives_what_was_left_out(
        self, kind: str, changes: dict[str, Any], expected: dict[str, float]
    ) -> None:
        estimator = {"kind": kind}

        fitted = small(**{"compressor": self.SPARSE, "estimator": estimator} | changes)

        found = ESTIMATORS.write(fitted.experiment.estimator)
        assert found == {"kind": kind} | {key: pytest.approx(p) for key, p in expected.items()}

    def test_keeps_what_was_given(self) -> None:
        estimator = {"kind": "byz-dasha-page", "probability": 0.125, "eta": 0.75}

        fitted = small(compressor=self.SPARSE, estimator=estimator).experiment.estimator

        assert fitted == ByzDashaPage(0.125, 0.75)

    def test_counts_a_batch_above_the_samples_as_all(self) -> None:
        changes = self.QUARTER | self.WHOLE | {"sampling": {"batch_size": 5}}

        fitted = small(estimator={"kind": "byz-vr-marina"}, **changes).experiment.estimator

        assert fitted == ByzVrMarina(1.0)

    @pytest.mark.parametrize("kind", sorted(ESTIMATORS.builtin))
    def test_is_written_with_the_experiment(self, kind: str) -> None:
        experiment = small(**with_estimator(kind)).experiment

        again = read_experiment(write_experiment(experiment))

        assert again == experiment
        assert prepare(again).experiment == experiment


@pytest.mark.parametrize(
    "compressor",
    [
        {"kind": "top-k", "keep": 3},
        {"kind": "scaled-sign"},
        [{"kind": "top-k", "keep": 3}, {"kind": "terngrad"}],
        {"kind": "random-sparsification", "keep": 1, "scaled": False},
        {"kind": "random-sparsification", "keep": 4},
    ],
)
@pytest.mark.parametrize("kind", ["ef14", "ef21"])
def test_accepts_a_contractive_compressor_under_error_feedback(kind: str, compressor: Any) -> None:
    experiment = small(estimator={"kind": kind}, compressor=compressor).experiment

    assert ESTIMATORS.kind_of(experiment.estimator) == kind


@pytest.mark.parametrize(
    "compressor",
    [
        {"kind": "stochastic-quantization", "range": [-1, 1]},  # of which nothing is known
        {"kind": "random-sparsification", "keep": 1},
        {"kind": "natural"},
    ],
)
def test_accepts_a_compressor_that_is_not_known_to_be_biased(compressor: Any) -> None:
    experiment = small(estimator={"kind": "plain"}, compressor=compressor).experiment

    assert experiment.estimator == Plain()


def test_accepts_a_biased_compressor_with_biased_set() -> None:
    estimator = {"kind": "plain", "biased": True}

    experiment = small(estimator=estimator, compressor={"kind": "top-k", "keep": 3}).experiment

    assert experiment.estimator == Plain(biased=True)
