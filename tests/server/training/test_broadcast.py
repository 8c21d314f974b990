from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.reply_samples import round_to, sample_welcome, shared_run
from support.samples import first_plan, fresh_rng, repeatable, small

from comlad.algorithms.compression import RandomSparsification
from comlad.algorithms.estimators._error_feedback import Ef21
from comlad.rounds.plan import Assignment, LastAccepted, RoundPlan
from comlad.rounds.stages.downlink import Downlink
from comlad.v1 import training_pb2 as pb
from comlad_device.connection.round_decoder import RoundDecoder
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.training.broadcast import Broadcast

pytestmark = pytest.mark.central

COMMON = RandomSparsification(4, "common")


def plan_of(
    count: int, dimension: int, round: int = 3, number: int = 2**32 - 1, key: bytes = b""
) -> RoundPlan:
    rng = fresh_rng()
    return RoundPlan(
        round=round,
        plan_id=number,
        model=rng.normal(0, 1, dimension),
        permutation=rng.permutation(count),
        tasks=rng.permutation(count),
        common_mask_key=key,
    )


def round_for(plan: RoundPlan, devices: list[int]) -> pb.Round:
    return pb.TrainResponse.FromString(round_to(Broadcast(plan, Downlink()), devices)).round


def decoded(round: pb.Round, count: int, dimension: int, **changes: Any) -> Assignment:
    message = pb.TrainResponse(round=round).SerializeToString()
    assignment = RoundDecoder(sample_welcome(count, dimension, **changes)).decode(message)
    assert isinstance(assignment, Assignment)
    return assignment


@pytest.mark.long
@settings(repeatable, max_examples=40)
@given(
    st.sampled_from([1, 2, 255, 256, 257, 65_536, 65_537]),
    st.integers(0, 40),
    st.integers(0, 2**32 - 1),
    st.integers(0, 2**32 - 1),
    st.data(),
)
def test_sends_each_process_its_assignment(
    count: int, dimension: int, round: int, number: int, data: st.DataObject
) -> None:
    plan = plan_of(count, dimension, round, number)
    devices = data.draw(st.lists(st.integers(0, count - 1), min_size=1, max_size=9, unique=True))

    received = decoded(round_for(plan, devices), count, dimension, devices=len(devices))

    assert (received.round, received.plan_id) == (round, number)
    assert received.model.tobytes() == plan.model.tobytes()
    assert np.array_equal(received.permutation, plan.permutation)  # type: ignore[arg-type]
    assert received.tasks.tolist() == plan.tasks[devices].tolist()


@pytest.mark.parametrize(("count", "width"), [(256, 1), (257, 2), (65_537, 4)])
def test_encodes_subsets_in_the_fewest_bytes(count: int, width: int) -> None:
    assert len(round_for(plan_of(count, 1), [0]).permutation) == count * width


def test_sends_a_common_mask_key_to_all_devices() -> None:
    plan = plan_of(5, 6, key=bytes(range(16)))

    for devices in ([4, 1], [0]):
        received = decoded(round_for(plan, devices), 5, 6, devices=len(devices), compressor=COMMON)
        assert received.common_mask_key == plan.common_mask_key
    assert decoded(round_for(plan_of(5, 6), [0]), 5, 6).common_mask_key == b""


def test_encodes_a_strided_big_endian_model() -> None:
    model = np.arange(12.0)[::2].astype(">f8")
    plan = RoundPlan(0, 0, model, np.arange(1), np.arange(1))

    assert decoded(round_for(plan, [0]), 1, 6).model.tolist() == [0, 2, 4, 6, 8, 10]


class TestLastAccepted:
    LAST_ACCEPTED = (
        LastAccepted(),
        LastAccepted(1, 2**32 - 1),
        LastAccepted(127, 1),
        LastAccepted(300),
        LastAccepted(128, 7),
    )
    PLAN = replace(plan_of(5, 6, round=300), last_accepted=LAST_ACCEPTED, full_round=True)

    @pytest.mark.parametrize("devices", [(0,), (4, 1), (3, 0, 2)])
    def test_is_sent_for_each_slot(self, devices: tuple[int, ...]) -> None:
        received = decoded(
            round_for(self.PLAN, [*devices]), 5, 6, devices=len(devices), estimator=Ef21()
        )

        assert received.last_accepted == self.PLAN.assignment_for(devices).last_accepted
        assert received.full_round

    @pytest.mark.parametrize("full", [False, True])
    def test_is_sent_with_full_round(self, full: bool) -> None:
        plan = replace(self.PLAN, full_round=full)

        assert decoded(round_for(plan, [2]), 5, 6, estimator=Ef21()).full_round == full

    def test_is_absent_for_stateless_estimators(self) -> None:
        prepared = shared_run()

        round = round_for(first_plan(prepared), [4, 1])

        fields = {field.name for field, _ in round.ListFields()}
        assert fields == {"plan_id", "tasks", "permutation", "model_float64"}
        assert decoded(round, 5, 6, devices=2).last_accepted is None


class TestCountedBytes:
    @pytest.mark.parametrize("devices", [(3,), (0,), (3, 1), (0, 129, 256, 299)])
    def test_equal_the_size_of_the_message(self, devices: tuple[int, ...]) -> None:
        broadcast = Broadcast(plan_of(300, 10), Downlink())
        counted = ByteCount(300)

        broadcast.count_simulated([devices], {}, counted)

        size = len(round_to(broadcast, devices))
        assert counted.total().bytes["down"]["message"] == size
        assert counted.total().bytes["down"]["payload"] == 10 * 8 + 300 * 2

    def test_of_a_common_mask_key_belong_to_the_stream(self) -> None:
        broadcast = Broadcast(plan_of(300, 10, key=bytes(16)), Downlink())
        counted = ByteCount(300)

        broadcast.count_simulated([(3, 1)], {}, counted)

        assert counted.total().streams[0]["down"]["payload"] == 10 * 8 + 300 * 2 + 16
        assert counted.total().bytes["down"]["message"] == len(round_to(broadcast, (3, 1)))

    def test_belong_to_the_device_if_it_is_alone_on_the_stream(self) -> None:
        broadcast = Broadcast(plan_of(300, 10), Downlink())
        counted = ByteCount(300)

        broadcast.count_simulated([(3,)], {}, counted)

        assert counted.total().devices["down"]["message"][3] == len(round_to(broadcast, [3]))
        # The model has 10 float64 values, and the permutation 300 entries of 2 bytes.
        assert counted.total().devices["down"]["payload"][3] == 680
        assert counted.total().streams == []

    def test_of_tasks_belong_to_each_device(self) -> None:
        plan = plan_of(20_000, 10)
        devices = tuple(int(np.flatnonzero(plan.tasks == task)[0]) for task in (0, 127, 128, 16384))
        broadcast = Broadcast(plan, Downlink())
        counted = ByteCount(20_000)

        broadcast.count_simulated([devices], {}, counted)

        own = counted.total().devices["down"]["message"]
        # A task is a varint, which has 7 bits per byte.
        assert [own[device] for device in devices] == [1, 1, 2, 3]
        shared = len(round_to(broadcast, devices)) - 7
        # The model has 10 float64 values, and the permutation 20,000 entries of 2 bytes.
        assert counted.total().streams[0]["down"] == {"payload": 80 + 40_000, "message": shared}

    def test_of_last_accepted_replies_belong_to_each_device(self) -> None:
        rounds = [0, 1, 127, 128, 16383, 16384, 2**21, 2**28]
        plan = replace(plan_of(8, 10, round=2**28), tasks=np.arange(8))
        plan = replace(plan, last_accepted=tuple(LastAccepted(round, 2**31) for round in rounds))
        broadcast = Broadcast(plan, Downlink())
        counted = ByteCount(8)

        broadcast.count_simulated([tuple(range(8))], {}, counted)

        # Of each device's bytes one is its task, and four are the checksum.
        own = counted.total().devices["down"]["message"]
        assert [size - 5 for size in own] == [1, 1, 1, 2, 2, 3, 4, 5]
        size = len(round_to(broadcast, range(8)))
        assert counted.total().bytes["down"]["message"] == size
        assert counted.total().streams[0]["down"]["message"] == size - sum(own)

    def test_of_last_accepted_replies_belong_to_a_single_device(self) -> None:
        plan = replace(plan_of(8, 10), last_accepted=(LastAccepted(2),) * 8)
        broadcast = Broadcast(plan, Downlink())
        counted = ByteCount(8)

        broadcast.count_simulated([(3,)], {}, counted)

        assert counted.total().devices["down"]["message"][3] == len(round_to(broadcast, [3]))
        assert counted.total().devices["down"]["payload"][3] == 10 * 8 + 8

    def test_of_devices_that_take_no_part_are_none(self) -> None:
        keys = tuple(bytes([device]) * 16 for device in range(8))
        plan = replace(plan_of(8, 10), participants=(1, 4, 6), mask_keys=keys)
        broadcast = Broadcast(plan, Downlink())
        counted = ByteCount(8)

        broadcast.count_simulated([(0, 1, 6, 7)], {}, counted)

        assert counted.total().devices["down"]["payload"] == [0, 16, 0, 0, 0, 0, 16, 0]
        assert counted.total().bytes["down"]["message"] == len(round_to(broadcast, (0, 1, 6, 7)))
        round = round_for(plan, [0, 1, 6, 7])
        assert round.slots == [1, 2]
        assert round.mask_keys == keys[1] + keys[6]

    @pytest.mark.parametrize("devices", [1, 7, 300])
    def test_are_within_the_bound_of_a_round(self, devices: int) -> None:
        plan = replace(
            plan_of(300, 10, round=2**32 - 1),
            last_accepted=(LastAccepted(2**32 - 1, 2**32 - 1),) * 300,
            mask_keys=(bytes(16),) * 300,
            full_round=True,
        )

        size = len(round_to(Broadcast(plan, Downlink()), range(devices)))

        assert size <= RoundDecoder(sample_welcome(300, 10, devices)).max_bytes


@pytest.mark.parametrize(
    ("downlink", "data"),
    [
        ({}, "1242 1a30" + "00" * 48 + "15558f8732 22050104030002 2a020403"),
        (
            {"permutation": "own", "dtype": "float32"},
            "1229 3a18" + "00" * 24 + "15558f8732 2a020403 520401020002",
        ),
    ],
)
def test_encodes_a_round_as_recorded(downlink: dict[str, Any], data: str) -> None:
    prepared = small(downlink=downlink)

    message = round_to(Broadcast(first_plan(prepared), prepared.experiment.downlink), (4, 1))

    assert message == bytes.fromhex(data)


class TestFixedTasks:
    FIXED = 'coding={load=2, tasks="fixed"}'

    def test_need_no_permutation(self) -> None:
        round = round_for(first_plan(shared_run(self.FIXED)), [4, 1])

        received = decoded(round, 5, 6, devices=2)

        assert round.permutation == round.subsets == b""
        assert np.array_equal(received.permutation, range(5))  # type: ignore[arg-type]

    def test_send_it_on_request(self) -> None:
        plan = first_plan(small(self.FIXED, "downlink.permutation=broadcast"))

        assert round_for(plan, [4]).permutation == bytes(range(5))

    def test_send_it_once_subsets_are_reassigned(self) -> None:
        plan = replace(first_plan(shared_run(self.FIXED)), permutation=np.array([0, 3, 2, 1, 4]))

        assert round_for(plan, [4]).permutation == bytes([0, 3, 2, 1, 4])


def test_sends_a_redrawn_permutation_even_if_it_is_the_identity() -> None:
    plan = replace(first_plan(shared_run()), permutation=np.arange(5), tasks=np.arange(5))

    assert round_for(plan, [4]).permutation == bytes(range(5))
