"""The aggregator stage of gradient codes that can be decoded, such as DRACO."""

from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import (
    FLOAT64,
    close_with,
    dense,
    dense_payload,
    first_plan,
    fresh_rng,
    initial_state,
    payloads_for,
    uncompressed,
)
from support.simulated_rounds import simulate

from comlad.algorithms.aggregation import Context
from comlad.algorithms.compression import Payload
from comlad.rounds.plan import Assignment, ServerState
from comlad.rounds.roles import byzantine_devices
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import RoundOutcome


def all_payloads(prepared: PreparedRun) -> dict[int, Payload]:
    return dict(enumerate(payloads_for(prepared, first_plan(prepared))))


class TestDecodableCodes:
    def prepared(self, **coding: object) -> PreparedRun:
        """Nine devices, two of them Byzantine, which the code can correct."""
        return uncompressed(
            "devices.count=9",
            "devices.byzantine=2",
            coding={"kind": "draco-cyclic", "load": 5} | coding,
            compressor=FLOAT64,
            step={"learning_rate": 1},
        )

    def close(
        self, prepared: PreparedRun, payloads: dict[int, Payload]
    ) -> tuple[ServerState, RoundOutcome]:
        return close_with(prepared, first_plan(prepared), initial_state(prepared), payloads)

    def mean(self, prepared: PreparedRun) -> NDArray[np.float64]:
        """The mean of all gradients at x_0 = 0."""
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

        assert state.aggregator_state["suspects"].tolist() == list(outcome.suspects)

    def test_decode_without_missing_devices(self) -> None:
        prepared = self.prepared()
        payloads = all_payloads(prepared)
        for device in byzantine_devices(prepared.experiment.devices, 1):
            del payloads[device]

        state, outcome = self.close(prepared, payloads)

        assert -state.model == pytest.approx(self.mean(prepared), rel=1e-12)
        assert outcome.suspects == ()

    def failing(self, prepared: PreparedRun) -> dict[int, Payload]:
        """Payloads that match no set of Byzantine devices."""
        width = prepared.method.width
        return {device: dense_payload(fresh_rng(device).normal(0, 1, width)) for device in range(9)}

    def test_skip_a_round_that_cannot_be_decoded(self) -> None:
        prepared = self.prepared()

        state, outcome = self.close(prepared, self.failing(prepared))

        assert outcome.decode_failed
        assert outcome.skipped
        assert outcome.suspects == ()
        assert not state.model.any()

    def test_aggregate_a_round_that_cannot_be_decoded_on_request(self) -> None:
        prepared = self.prepared(on_failure="aggregate")
        payloads = self.failing(prepared)

        state, outcome = self.close(prepared, payloads)

        # The real parts of the replies.
        vectors = np.array([dense(payloads[device])[:6] for device in range(9)])
        rule = prepared.experiment.aggregator
        assert -state.model == pytest.approx(rule(vectors, Context(2, fresh_rng())))
        assert outcome.decode_failed
        assert outcome.skipped is None


@pytest.mark.parametrize(
    ("kind", "load", "attack", "steps"),
    [
        ("draco-cyclic", 5, "ipm", 3),
        ("draco-repetition", 9, "ipm", 1),
    ],
)
def test_decodes_the_mean_of_the_minibatch_gradients_under_attack(
    kind: str, load: int, attack: str, steps: int
) -> None:
    prepared = uncompressed(
        devices={"count": 9, "byzantine": [2, 7]},
        problem={"kind": "least-squares", "samples": 54, "dimension": 60},
        coding={"kind": kind, "load": load},
        sampling={"batch_size": 2},
        local={"steps": steps},
        compressor={"kind": "identity", "dtype": "float64"},
        attack={"kind": attack},
        step={"learning_rate": 0.1},
    )
    objective: Any = prepared.objective
    plans = list[Assignment]()
    drawn = set[bytes]()

    for state, outcome in simulate(prepared, lambda plan, _: plans.append(plan)):
        batch = prepared.device_group().tasks(plans[-1])
        minibatches = dict[int, Any]()
        for k, samples in zip(batch.subsets.flat, batch.samples or (), strict=True):
            assert np.array_equal(minibatches.setdefault(int(k), samples), samples)
        models = np.tile(batch.model, (9, 1))
        for subset, model in enumerate(models):
            for samples in minibatches[subset].reshape(steps, 2):
                (gradient,) = objective.sampled_gradients(model, np.array([subset]), [samples])
                models[subset] -= 0.1 * gradient
        assert state.model == pytest.approx(models.mean(axis=0), rel=1e-9, abs=1e-13)
        assert (outcome.suspects, outcome.decode_failed) == ((2, 7), False)
        drawn |= {each.tobytes() for each in minibatches.values()}

    assert len(drawn) > 9  # they differ between subsets and between rounds
