"""The model in a broadcast: as float64, as float32, or as a change."""

from dataclasses import replace
from typing import Literal

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray
from support.reply_samples import round_to, sample_welcome, shared_run
from support.samples import first_plan, fresh_rng, repeatable

from comlad.rounds.plan import Assignment, RoundPlan
from comlad.rounds.stages.downlink import Downlink
from comlad.v1 import training_pb2 as pb
from comlad_device.connection.round_decoder import RoundDecoder
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.training.broadcast import Broadcast

pytestmark = pytest.mark.central

Floats = Literal["float64", "float32"]
DELTA = Downlink(delta=True)


def plan_with(model: NDArray[np.float64], number: int) -> RoundPlan:
    return replace(first_plan(shared_run()), model=model, plan_id=number)


def decoded(data: bytes, dimension: int, base: RoundPlan | None = None) -> Assignment:
    """The assignment that devices 4 and 1 decode from a message."""
    decoder = RoundDecoder(sample_welcome(5, dimension, 2))
    if base is not None:
        decoder.decode(round_to(Broadcast(base, Downlink()), [4, 1]))
    assignment = decoder.decode(data)
    assert isinstance(assignment, Assignment)
    return assignment


def kind_of(data: bytes) -> str | None:
    return pb.TrainResponse.FromString(data).round.WhichOneof("model")


def step(model: NDArray[np.float64], places: list[int]) -> NDArray[np.float64]:
    """The model with some coordinates changed."""
    changed = model.copy()
    changed[places] += 1.0
    return changed


BEFORE = fresh_rng().normal(0, 1, 1000).astype(np.float32).astype(np.float64)
AFTER = step(BEFORE, [0, 7, 300, 999])


@pytest.mark.long
@settings(repeatable, max_examples=40)
@example(places=list(range(193)), floats="float32", value=1.0)  # fewer values, more bytes
@given(
    st.sets(st.integers(0, 199)).map(sorted),
    st.sampled_from(["float64", "float32"]),
    st.sampled_from([0.0, -0.0, 1.0, -1.5, 2.0**-126]),
)
def test_decodes_a_changed_model_exactly(places: list[int], floats: Floats, value: float) -> None:
    before = BEFORE[:200]
    after = before.copy()
    after[places] = value
    downlink = Downlink(floats, delta=True)
    broadcast = Broadcast(plan_with(after, 2), downlink, plan_with(before, 1))

    data = round_to(broadcast, [4, 1], last_sent=1)

    assert decoded(data, 200, plan_with(before, 1)).model.tobytes() == after.tobytes()
    assert len(data) <= len(round_to(broadcast, [4, 1]))


def test_sends_a_zero_that_changed_its_sign() -> None:
    before = np.zeros(1000)
    after = np.zeros(1000)
    after[3] = -0.0
    broadcast = Broadcast(plan_with(after, 2), DELTA, plan_with(before, 1))

    model = decoded(round_to(broadcast, [4, 1], last_sent=1), 1000, plan_with(before, 1)).model

    assert np.signbit(model).sum() == 1


@pytest.mark.parametrize("last_sent", [None, 0, 2])
def test_sends_the_full_model_to_streams_with_a_different_one(last_sent: int | None) -> None:
    broadcast = Broadcast(plan_with(AFTER, 2), DELTA, plan_with(BEFORE, 1))

    data = round_to(broadcast, [4, 1], last_sent)

    assert kind_of(data) == "model_float64"
    assert decoded(data, 1000).model.tobytes() == AFTER.tobytes()


@pytest.mark.parametrize(
    ("downlink", "base", "model"),
    [
        (Downlink(), plan_with(BEFORE, 1), AFTER),  # not configured
        (DELTA, None, AFTER),  # the first round
        (DELTA, plan_with(BEFORE, 1), BEFORE + 1),  # all coordinates changed
    ],
)
def test_sends_the_full_model_if_a_change_is_not_shorter(
    downlink: Downlink, base: RoundPlan | None, model: NDArray[np.float64]
) -> None:
    previous = base and Broadcast(base, downlink).as_base
    broadcast = Broadcast(plan_with(model, 2), downlink, previous)

    assert kind_of(round_to(broadcast, [4, 1], last_sent=1)) == "model_float64"


def test_sends_float32_in_half_the_bytes() -> None:
    wide = Broadcast(plan_with(BEFORE, 1), Downlink())
    narrow = Broadcast(plan_with(BEFORE, 1), Downlink("float32"))

    # Each of the 1,000 parameters takes 4 bytes instead of 8.
    assert len(round_to(wide, [4, 1])) - len(round_to(narrow, [4, 1])) == 4000
    assert decoded(round_to(narrow, [4, 1]), 1000).model.tobytes() == BEFORE.tobytes()


@pytest.mark.parametrize("last_sent", [None, 1])
def test_counts_the_bytes_of_the_message(last_sent: int | None) -> None:
    broadcast = Broadcast(plan_with(AFTER, 2), DELTA, plan_with(BEFORE, 1))
    counted = ByteCount(5)

    broadcast.count_simulated([(4, 1)], {(4, 1): last_sent}, counted)

    data = round_to(broadcast, (4, 1), last_sent)
    assert counted.total().bytes["down"]["message"] == len(data)
    # Four changes of 8 bytes and their indices, or the full model; and 5 bytes of p.
    changed = pb.TrainResponse.FromString(data).round.model_change
    where = len(changed.indices)
    payload = 4 * 8 + where if last_sent else 8000
    assert counted.total().bytes["down"]["payload"] == payload + 5
    assert where == 0 or 4 <= where <= 6
