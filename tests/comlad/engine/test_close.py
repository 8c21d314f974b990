from dataclasses import dataclass, field, replace

import numpy as np
import pytest
from numpy.typing import NDArray
from samples import (
    close_with,
    dense,
    dense_payload,
    first_plan,
    fresh_rng,
    payloads_for,
    uncompressed,
)

from comlad.aggregation import Aggregation, Context, Mean
from comlad.compression import Payload
from comlad.engine import (
    Outcome,
    Replies,
    ServerState,
    byzantine_devices,
    close_round,
    initial_state,
    plan_round,
)
from comlad.experiment import Prepared

LONG = {"kind": "linear-regression", "dimension": 80}
QUORUM = "devices.quorum=4", "devices.byzantine=0"
ROBUST = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}


def all_payloads(prepared: Prepared) -> dict[int, Payload]:
    return dict(enumerate(payloads_for(prepared, first_plan(prepared))))


def close(prepared: Prepared, payloads: dict[int, Payload], rejected: int = 0) -> ServerState:
    plan, before = first_plan(prepared), initial_state(prepared)
    state, _ = close_with(prepared, plan, before, payloads, rejected)
    return state


def skipped(prepared: Prepared, payloads: dict[int, Payload]) -> str | None:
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
    assert state.model.tolist() == [8.5] * 6
    assert outcome == Outcome()


@pytest.mark.parametrize("seed", range(5))
def test_does_not_depend_on_the_order_of_replies(seed: int) -> None:
    prepared = uncompressed("devices.count=30", "devices.byzantine=9", aggregator=ROBUST)
    payloads = all_payloads(prepared)
    order = fresh_rng(seed).permutation(30).tolist()

    reordered = close(prepared, {device: payloads[device] for device in order})

    assert reordered.model.tobytes() == close(prepared, payloads).model.tobytes()


def test_does_not_modify_its_arguments() -> None:
    prepared = uncompressed(aggregator=ROBUST)
    state, payloads = initial_state(prepared), all_payloads(prepared)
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


def with_rule(prepared: Prepared, rule: RecordingMean) -> Prepared:
    experiment = replace(prepared.experiment, aggregator=Aggregation(rule))
    rule.calls.clear()
    return replace(prepared, experiment=experiment)


class TestDevicesWithoutAnAcceptedReply:
    @pytest.mark.parametrize(("rejected", "f"), [(0, 3), (1, 2), (3, 0), (5, 0)])
    def test_lower_f_if_they_were_rejected(self, rejected: int, f: int) -> None:
        prepared = uncompressed("devices.count=9", "devices.byzantine=3")
        payloads, rule = all_payloads(prepared), RecordingMean()
        accepted = dict(list(payloads.items())[rejected:])

        close(with_rule(prepared, rule), accepted, rejected)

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
        assert skipped(uncompressed(), {}) == "no device replied"

    def test_a_round_with_fewer_replies_than_the_quorum(self) -> None:
        prepared = uncompressed(*QUORUM, "devices.too_few='skip'", aggregator={"kind": "mean"})
        payloads = {device: all_payloads(prepared)[device] for device in (0, 1, 4)}

        assert skipped(prepared, payloads) == "3 of 5 devices replied: must be 4, the quorum"
        payloads[2] = all_payloads(prepared)[2]
        assert skipped(prepared, payloads) is None

    @pytest.mark.parametrize("too_few", ["repeat", "stop"])
    def test_no_closed_round_for_a_quorum_that_was_raised_later(self, too_few: str) -> None:
        prepared = uncompressed(
            *QUORUM, f"devices.too_few='{too_few}'", aggregator={"kind": "mean"}
        )
        payloads = {device: all_payloads(prepared)[device] for device in (0, 1, 4)}

        assert skipped(prepared, payloads) is None
        assert skipped(prepared, {}) == "no device replied"

    def test_a_round_with_too_few_replies_for_the_rule(self) -> None:
        prepared = uncompressed()
        payloads = {device: all_payloads(prepared)[device] for device in (0, 1)}

        message = "trim = 1: drops 1 at each end and leaves none of 2 vectors; must be less"
        assert skipped(prepared, payloads) == message

    def test_a_round_whose_new_model_would_not_be_finite(self) -> None:
        prepared = uncompressed(aggregator={"kind": "mean"}, step={"learning_rate": 100})
        payloads: dict[int, Payload] = {device: dense_payload(np.zeros(6)) for device in range(5)}
        payloads[3] = dense_payload(np.array([0, 0, 1e308, 0, 0, 0]))

        assert (
            skipped(prepared, payloads) == "the new model or the step's state would not be finite"
        )

    def test_a_round_whose_new_step_state_would_not_be_finite(self) -> None:
        prepared = uncompressed(
            aggregator={"kind": "mean"}, step={"kind": "adam", "learning_rate": 1}
        )
        before = replace(close(prepared, all_payloads(prepared)), round=0)
        huge: dict[int, Payload] = {device: dense_payload(np.full(6, 1e200)) for device in range(5)}

        after, outcome = close_with(prepared, first_plan(prepared), before, huge)

        assert outcome.skipped == "the new model or the step's state would not be finite"
        assert before.step_state
        assert (after.model, after.step_state) == (before.model, before.step_state)

    def test_nothing_else(self) -> None:
        prepared = uncompressed()

        assert skipped(prepared, all_payloads(prepared)) is None


class TestDecodableCodes:
    def prepared(self, **coding: object) -> Prepared:
        """Nine devices, two of them Byzantine, which the code can correct."""
        return uncompressed(
            "devices.count=9",
            "devices.byzantine=2",
            coding={"kind": "draco-cyclic", "load": 5} | coding,
            compressor={"kind": "identity"},
            step={"learning_rate": 1},
        )

    def close(
        self, prepared: Prepared, payloads: dict[int, Payload]
    ) -> tuple[ServerState, Outcome]:
        return close_with(prepared, first_plan(prepared), initial_state(prepared), payloads)

    def mean(self, prepared: Prepared) -> NDArray[np.float64]:
        """Of all gradients at x_0 = 0."""
        gradients = prepared.objective.gradients(np.zeros(6), np.arange(9))
        mean: NDArray[np.float64] = gradients.mean(axis=0)
        return mean

    @pytest.mark.parametrize(
        "coding",
        [
            {"kind": "draco-cyclic"},
            {"kind": "draco-cyclic", "values": "real"},
            {"kind": "draco-repetition", "load": 9},
        ],
    )
    def test_step_along_the_mean_of_all_gradients(self, coding: dict[str, object]) -> None:
        prepared = self.prepared(**coding)

        state, outcome = self.close(prepared, all_payloads(prepared))

        assert -state.model == pytest.approx(self.mean(prepared), rel=1e-12)
        assert outcome.suspects == tuple(byzantine_devices(prepared.experiment.devices, 1))
        assert not outcome.decode_failed
        assert outcome.skipped is None

    def test_keep_suspects_for_the_next_round(self) -> None:
        prepared = self.prepared()

        state, outcome = self.close(prepared, all_payloads(prepared))

        assert state.decoder_state["suspects"].tolist() == list(outcome.suspects)

    def test_decode_without_missing_devices(self) -> None:
        prepared = self.prepared()
        payloads = all_payloads(prepared)
        for device in byzantine_devices(prepared.experiment.devices, 1):
            del payloads[device]

        state, outcome = self.close(prepared, payloads)

        assert -state.model == pytest.approx(self.mean(prepared), rel=1e-12)
        assert outcome.suspects == ()

    def failing(self, prepared: Prepared) -> dict[int, Payload]:
        """Payloads that match no set of Byzantine devices."""
        width = prepared.method.width
        return {device: dense_payload(fresh_rng(device).normal(0, 1, width)) for device in range(9)}

    def test_skip_a_round_that_cannot_be_decoded(self) -> None:
        prepared = self.prepared()

        state, outcome = self.close(prepared, self.failing(prepared))

        assert outcome.decode_failed
        assert outcome.skipped == "DECODE_FAILED: no set of Byzantine devices explains the vectors"
        assert outcome.suspects == ()
        assert not state.model.any()

    def test_aggregate_a_round_that_cannot_be_decoded_on_request(self) -> None:
        prepared = self.prepared(on_failure="aggregate")
        payloads = self.failing(prepared)

        state, outcome = self.close(prepared, payloads)

        # The real parts of what was sent.
        vectors = np.array([dense(payloads[device])[:6] for device in range(9)])
        rule = prepared.experiment.aggregator
        assert -state.model == pytest.approx(rule(vectors, Context(2, fresh_rng())))
        assert outcome.decode_failed
        assert outcome.skipped is None


@pytest.mark.parametrize(("value", "norm"), [(3.0, 1.5 * np.sqrt(6)), (1e200, np.inf)])
def test_the_update_norm_is_that_of_the_step_unless_it_overflows(value: float, norm: float) -> None:
    prepared = uncompressed("step.learning_rate=0.5", aggregator={"kind": "mean"})
    replies = Replies(prepared, plan_round(prepared, before := initial_state(prepared)))
    for device in replies.missing():
        replies.accept(device, np.full(6, value).tobytes(), b"")

    state, outcome = close_round(before, replies)

    assert state.model == pytest.approx(before.model - 0.5 * value)
    assert outcome.update_norm == pytest.approx(norm)


def test_ignores_a_huge_byzantine_vector() -> None:
    prepared = uncompressed(
        "devices.byzantine=1", aggregator=ROBUST, compressor={"kind": "identity"}
    )
    payloads = all_payloads(prepared)
    honest = np.array([payloads[d].values for d in range(5) if d != 2])
    payloads[2] = dense_payload(np.full(6, 1e200))

    state = close(prepared, payloads)

    aggregate = -state.model / 1e-4
    assert np.abs(aggregate).max() <= np.abs(honest).max()
