"""The server's half of a round: aggregation, the step, and skipped rounds."""

from dataclasses import dataclass, field, replace
from itertools import cycle
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import (
    FLOAT64,
    close_with,
    dense_payload,
    first_plan,
    fresh_rng,
    initial_state,
    name_of,
    payloads_for,
    small,
    uncompressed,
)
from support.simulated_rounds import simulate

from comlad.algorithms.aggregation import AGGREGATORS, Aggregation, Context, Mean
from comlad.algorithms.compression import Payload
from comlad.errors import ConfigError, RoundError
from comlad.rounds.plan import ServerState
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import RoundOutcome

QUORUM = "devices.quorum=4", "devices.byzantine=0"
NEED_NORMS = "geometric-median", "caf", "faba", "maximum-correntropy", "smea"
ROBUST = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}


def all_payloads(prepared: PreparedRun) -> dict[int, Payload]:
    return dict(enumerate(payloads_for(prepared, first_plan(prepared))))


def close(prepared: PreparedRun, payloads: dict[int, Payload], rejected: int = 0) -> ServerState:
    plan = first_plan(prepared)
    before = initial_state(prepared)
    state, _ = close_with(prepared, plan, before, payloads, rejected)
    return state


def skipped(prepared: PreparedRun, payloads: dict[int, Payload]) -> str | None:
    before = ServerState(4, fresh_rng().normal(0, 1, 6))
    state, outcome = close_with(prepared, first_plan(prepared), before, payloads)
    assert state.round == 5
    if outcome.skipped is not None:
        assert state.model.tobytes() == before.model.tobytes()
    return outcome.skipped


def test_steps_along_the_aggregate() -> None:
    prepared = uncompressed(aggregator={"kind": "mean"}, step={"learning_rate": 0.5})
    payloads: dict[int, Payload] = {
        device: dense_payload(np.full(6, device + 1.0)) for device in range(5)
    }
    before = ServerState(0, np.full(6, 10.0))

    state, outcome = close_with(prepared, first_plan(prepared), before, payloads)

    assert state.round == 1
    # The mean of 1, ..., 5 is 3, and 10 - 0.5 * 3 = 8.5.
    assert state.model.tolist() == [8.5] * 6
    assert outcome == RoundOutcome()


def test_does_not_depend_on_the_order_of_replies() -> None:
    prepared = uncompressed("devices.count=30", "devices.byzantine=9", aggregator=ROBUST)
    payloads = all_payloads(prepared)
    order = fresh_rng().permutation(30).tolist()

    reordered = close(prepared, {device: payloads[device] for device in order})

    assert reordered.model.tobytes() == close(prepared, payloads).model.tobytes()


def test_does_not_modify_its_arguments() -> None:
    prepared = uncompressed(aggregator=ROBUST)
    state = initial_state(prepared)
    payloads = all_payloads(prepared)
    before = {device: payload.values.tobytes() for device, payload in payloads.items()}
    state.model.flags.writeable = False

    close_with(prepared, first_plan(prepared), state, payloads)

    assert state.round == 0
    assert {device: payload.values.tobytes() for device, payload in payloads.items()} == before


@dataclass(frozen=True)
class RecordingMean:
    """The mean, which records n and f of every call."""

    calls: list[tuple[int, int]] = field(default_factory=list)

    def shortfall(self, n: int, f: int) -> None:
        self.calls.append((n, f))

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        self.calls.append((len(vectors), context.f))
        return Mean()(vectors, context)


def with_aggregator(prepared: PreparedRun, rule: RecordingMean) -> PreparedRun:
    experiment = replace(prepared.experiment, aggregator=Aggregation(rule))
    rule.calls.clear()
    return replace(prepared, experiment=experiment)


class TestDevicesWithoutAnAcceptedReply:
    @pytest.mark.parametrize(("rejected", "f"), [(0, 3), (1, 2), (3, 0), (5, 0)])
    def test_lower_f_if_they_were_rejected(self, rejected: int, f: int) -> None:
        prepared = uncompressed("devices.count=9", "devices.byzantine=3")
        payloads = all_payloads(prepared)
        rule = RecordingMean()
        accepted = dict(list(payloads.items())[rejected:])

        close(with_aggregator(prepared, rule), accepted, rejected)

        assert rule.calls[-1] == (9 - rejected, f)

    def test_are_left_out_of_the_aggregate(self) -> None:
        prepared = uncompressed(
            "devices.tolerate=0", aggregator={"kind": "mean"}, step={"learning_rate": 1}
        )
        payloads: dict[int, Payload] = {
            2: dense_payload(np.full(6, 1.0)),
            4: dense_payload(np.full(6, 5.0)),
        }

        assert close(prepared, payloads).model.tolist() == [-3.0] * 6


class TestSkips:
    def test_a_round_without_replies(self) -> None:
        assert skipped(uncompressed(), {})

    def test_a_round_with_fewer_replies_than_the_quorum(self) -> None:
        prepared = uncompressed(*QUORUM, "devices.too_few='skip'", aggregator={"kind": "mean"})
        payloads = {device: all_payloads(prepared)[device] for device in (0, 1, 4)}

        assert "quorum" in str(skipped(prepared, payloads))
        payloads[2] = all_payloads(prepared)[2]
        assert skipped(prepared, payloads) is None

    @pytest.mark.parametrize("too_few", ["repeat", "stop"])
    def test_no_closed_round_for_a_quorum_that_was_raised_later(self, too_few: str) -> None:
        prepared = uncompressed(
            *QUORUM, f"devices.too_few='{too_few}'", aggregator={"kind": "mean"}
        )
        payloads = {device: all_payloads(prepared)[device] for device in (0, 1, 4)}

        assert skipped(prepared, payloads) is None
        assert skipped(prepared, {})

    def test_a_round_with_too_few_replies_for_the_aggregator(self) -> None:
        prepared = uncompressed("devices.tolerate=0")
        payloads = {device: all_payloads(prepared)[device] for device in (0, 1)}

        assert skipped(prepared, payloads) == prepared.experiment.aggregator.shortfall(2, 0)
        assert skipped(prepared, payloads)

    def test_a_round_whose_new_model_would_not_be_finite(self) -> None:
        prepared = uncompressed(aggregator={"kind": "mean"}, step={"learning_rate": 100})
        payloads: dict[int, Payload] = {device: dense_payload(np.zeros(6)) for device in range(5)}
        payloads[3] = dense_payload(np.array([0, 0, 1e308, 0, 0, 0]))

        assert "finite" in str(skipped(prepared, payloads))

    def test_a_round_whose_new_step_state_would_not_be_finite(self) -> None:
        prepared = uncompressed(
            aggregator={"kind": "mean"}, step={"kind": "adam", "learning_rate": 1}
        )
        before = replace(close(prepared, all_payloads(prepared)), round=0)
        huge: dict[int, Payload] = {device: dense_payload(np.full(6, 1e200)) for device in range(5)}

        after, outcome = close_with(prepared, first_plan(prepared), before, huge)

        assert "finite" in str(outcome.skipped)
        assert before.step_state
        assert (after.model, after.step_state) == (before.model, before.step_state)

    @pytest.mark.parametrize(("absent", "is_skipped"), [(0, True), (1, False)])
    def test_a_round_without_the_trusted_device(self, absent: int, is_skipped: bool) -> None:
        prepared = uncompressed("devices.byzantine=[4]", aggregator={"kind": "monna", "trusted": 0})
        payloads = all_payloads(prepared)
        del payloads[absent]

        assert bool(skipped(prepared, payloads)) == is_skipped

    @pytest.mark.parametrize("kind", NEED_NORMS)
    def test_a_round_in_which_most_norms_overflow(self, kind: str) -> None:
        huge = {device: dense_payload(np.full(6, 1e200 * (device + 1))) for device in range(5)}

        assert "overflow" in str(skipped(uncompressed(aggregator={"kind": kind}), huge))


@pytest.mark.parametrize(("value", "norm"), [(3.0, 1.5 * np.sqrt(6)), (1e200, np.inf)])
def test_reports_the_update_norm(value: float, norm: float) -> None:
    prepared = uncompressed("step.learning_rate=0.5", aggregator={"kind": "mean"})
    before = initial_state(prepared)
    payloads = dict.fromkeys(range(5), dense_payload(np.full(6, value)))

    state, outcome = close_with(prepared, first_plan(prepared), before, payloads)

    assert state.model == pytest.approx(before.model - 0.5 * value)
    assert outcome.update_norm == pytest.approx(norm)


def test_ignores_a_huge_byzantine_vector() -> None:
    prepared = uncompressed("devices.byzantine=1", aggregator=ROBUST, compressor=FLOAT64)
    payloads = all_payloads(prepared)
    honest = np.array([payloads[d].values for d in range(5) if d != 2])
    payloads[2] = dense_payload(np.full(6, 1e200))

    state = close(prepared, payloads)

    aggregate = -state.model / 1e-4
    assert np.abs(aggregate).max() <= np.abs(honest).max()


def test_survives_the_largest_finite_replies_with_every_aggregator() -> None:
    """Pre-aggregators may turn finite vectors into infinite ones."""
    largest = np.finfo(np.float64).max
    payloads = {i: dense_payload(np.full(6, largest / (1 + i / 100))) for i in range(15)}
    # Every aggregator meets nnm. The other choices take turns.
    others = cycle([[], [{"kind": "bucketing"}], [{"kind": "arc"}]])

    for kind in AGGREGATORS.builtin:
        for before in ([{"kind": "nnm"}], next(others)):
            table = AGGREGATORS.with_defaults({"kind": kind, "before": before}, {"trusted": 0})
            try:
                prepared = uncompressed(
                    "devices.count=15", "devices.byzantine=[14]", aggregator=table
                )
            except ConfigError:  # this aggregator does not accept the pre-aggregator
                continue

            assert np.isfinite(close(prepared, payloads).model).all(), table


@pytest.mark.parametrize("aggregator", [ROBUST, {"kind": "geometric-median"}], ids=name_of)
def test_a_diverging_run_skips_rounds_and_ends_as_diverged(aggregator: dict[str, Any]) -> None:
    changes = "rounds=12", "step.learning_rate=1e30", "evaluation.every=100"
    simulation = Simulation(uncompressed(*changes, aggregator=aggregator))

    records = [simulation.record(simulation.run_round()) for _ in range(12)]

    assert records[0].skipped is None
    assert records[-1].skipped
    assert np.isfinite(simulation.session.state.model).all()
    assert simulation.session.progress.failure is not None
    assert simulation.session.progress.failure.code == "diverged"


def test_one_honest_straggler_does_not_reverse_the_step() -> None:
    """Of ten devices two are Byzantine, and one honest one is missing."""
    prepared = small(
        "devices.count=10",
        "devices.byzantine=[8, 9]",
        compressor={"kind": "identity", "dtype": "float64"},
        aggregator={"kind": "trimmed-mean"},
        step={"learning_rate": 1.0},
    )
    plan = first_plan(prepared)
    state = initial_state(prepared)
    payloads = {i: dense_payload(np.full(6, -1e6 if i > 7 else 1.0)) for i in range(1, 10)}

    state, _ = close_with(prepared, plan, state, payloads)

    assert state.model.tolist() == [-1.0] * 6


@pytest.mark.parametrize(
    "compressor", [{"kind": "top-k", "keep": 2}, {"kind": "chunk-quantization"}], ids=name_of
)
def test_a_run_whose_replies_overflow_ends_as_diverged(compressor: dict[str, Any]) -> None:
    prepared = small("step.learning_rate=1e30", compressor=compressor)

    with raises("diverged", error=RoundError):
        list(simulate(prepared))
