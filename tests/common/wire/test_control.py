from dataclasses import replace
from typing import Any, cast

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import first_plan, replies_to, small

from comlad.errors import MessageError, Status
from comlad.problems.datasets import Scales
from comlad.rounds import LastAccepted
from comlad.system.tls import PeerIdentity, parse_identity
from comlad.v1 import training_pb2 as pb
from comlad.wire import (
    MAX_JOIN_BYTES,
    ReadyClaims,
    encode_finished,
    encode_join,
    encode_ready,
    parse_join,
    parse_ready,
    parse_request,
    parse_response,
)
from comlad.wire._control import encode_rejection
from comlad.wire._pieces import MAX_MESSAGE_BYTES
from comlad_server.messages import reply_bound, transport_bound
from comlad_server.messages._inbox import plan_bound


def rejection_of(devices: list[int]) -> MessageError:
    with pytest.raises(MessageError) as caught:
        parse_join(pb.TrainRequest.FromString(encode_join(devices)), 5)
    return caught.value


class TestJoin:
    @pytest.mark.parametrize(("version", "older"), [(5, "device"), (7, "server")])
    def test_must_have_the_version_of_the_server(self, version: int, older: str) -> None:
        request = pb.TrainRequest(join=pb.Join(device_ids=[0], protocol=version))

        with raises("mismatch", "protocol", MessageError) as caught:
            parse_join(request, 5)

        assert f"update the {older}" in str(caught.value)

    @pytest.mark.parametrize("devices", [(0,), (4,), (3, 0, 1), (4, 3, 2, 1, 0)])
    def test_has_the_devices_by_slot(self, devices: tuple[int, ...]) -> None:
        request = parse_request(encode_join(devices), MAX_JOIN_BYTES)

        assert parse_join(request, 5) == devices

    @pytest.mark.parametrize("device", [5, 2**32 - 1])
    def test_must_have_existing_devices(self, device: int) -> None:
        error = rejection_of([1, device])

        assert (error.code, error.key) == ("unknown-name", "device_ids")
        assert error.status is Status.NOT_FOUND

    @pytest.mark.parametrize("devices", [[], [1, 1], [0, 1, 2, 0]])
    def test_must_have_distinct_devices(self, devices: list[int]) -> None:
        error = rejection_of(devices)

        assert (error.code, error.key) == ("invalid-value", "device_ids")
        assert error.status is Status.INVALID_ARGUMENT

    @pytest.mark.parametrize(
        ("asked", "devices"),
        [([], (0, 2, 3)), ([3], (3,)), ([3, 0], (3, 0)), ([2, 3, 0], (2, 3, 0))],
    )
    def test_has_devices_of_the_certificate(
        self, asked: list[int], devices: tuple[int, ...]
    ) -> None:
        request = parse_request(encode_join(asked), MAX_JOIN_BYTES)

        assert parse_join(request, 5, PeerIdentity.of_devices([0, 2, 3])) == devices

    @pytest.mark.parametrize("asked", [[1], [0, 1], [2**32 - 1]])
    def test_must_not_have_devices_of_a_different_certificate(self, asked: list[int]) -> None:
        request = parse_request(encode_join(asked), MAX_JOIN_BYTES)

        with pytest.raises(MessageError) as caught:
            parse_join(request, 5, PeerIdentity.of_devices([0, 2, 3]))

        assert f"device {asked[-1]} " in str(caught.value)
        assert caught.value.status is Status.PERMISSION_DENIED

    def test_rejects_a_certificate_of_a_billion_devices_without_listing_them(self) -> None:
        request = parse_request(encode_join([]), MAX_JOIN_BYTES)

        with raises("unknown-name", "device_ids", MessageError):
            parse_join(request, 5, parse_identity("urn:comlad:devices:0-999999999"))

    @pytest.mark.parametrize("data", [b"", encode_ready(ReadyClaims())])
    def test_must_be_the_first_message(self, data: bytes) -> None:
        with raises("unexpected", "event", MessageError) as caught:
            parse_join(parse_request(data, 100), 5)

        assert cast("MessageError", caught.value).status is Status.NOT_FOUND

    def test_may_have_many_devices(self) -> None:
        devices = range(300_000)

        data = encode_join(devices)

        assert len(parse_join(parse_request(data, MAX_JOIN_BYTES), 10**6)) == 300_000

    def test_is_rejected_with_a_short_message(self) -> None:
        assert len(str(rejection_of([1] * 300_000))) < 100


class TestReady:
    @pytest.mark.parametrize("samples", [(), (1, 2**53)])
    def test_may_have_a_number_of_samples_for_each_device(self, samples: tuple[int, ...]) -> None:
        assert (
            parse_ready(encode_ready(ReadyClaims(samples)), 2, needs_samples=False).samples
            == samples
        )

    @pytest.mark.parametrize(
        ("counts", "needed", "code", "key"),
        [
            ({}, True, "wrong-size", "Ready.samples"),
            ({"samples": [5]}, False, "wrong-size", "Ready.samples"),
            ({"samples": [5, 0]}, False, "invalid-value", "Ready.samples"),
            ({"samples": [2**53 + 1, 5]}, False, "invalid-value", "Ready.samples"),
            ({"held_out": [1, 1]}, False, "wrong-size", "Ready.samples"),
            (
                {"samples": [5, 5], "held_out": [0, 1]},
                True,
                "invalid-value",
                "Ready.held_out",
            ),
        ],
    )
    def test_must_not_have_impossible_numbers(
        self, counts: dict[str, Any], needed: bool, code: str, key: str
    ) -> None:
        with pytest.raises(MessageError) as caught:
            parse_ready(encode_ready(ReadyClaims(**counts)), 2, needs_samples=needed)

        assert (caught.value.code, caught.value.key) == (code, key)

    def test_of_a_script_must_not_have_a_number_of_samples(self) -> None:
        with raises("unexpected", "Ready.samples", MessageError):
            parse_ready(encode_ready(ReadyClaims((5,))), 1, needs_samples=False, is_script=True)

    @pytest.mark.parametrize("data", [b"", encode_join([1])])
    def test_must_be_the_second_message(self, data: bytes) -> None:
        with raises("unexpected", "event", MessageError) as caught:
            parse_ready(data, 1, needs_samples=False)

        assert cast("MessageError", caught.value).status is Status.FAILED_PRECONDITION


class TestRequest:
    def test_is_limited_in_size(self) -> None:
        with pytest.raises(MessageError) as caught:
            parse_request(b"\xff" * 11, 10)

        assert caught.value.code == "wrong-size"
        assert caught.value.status is Status.RESOURCE_EXHAUSTED

    def test_may_have_the_size_of_its_limit(self) -> None:
        data = encode_join([1, 2, 3])

        assert parse_request(data, len(data)).join.device_ids == [1, 2, 3]

    @pytest.mark.parametrize("data", [b"\xff", encode_join([1, 2])[:-1], b"\x0a\xff"])
    def test_must_be_valid_protobuf(self, data: bytes) -> None:
        with raises("invalid-value", "", MessageError):
            parse_request(data, 100)


class TestResponse:
    def test_must_be_valid_protobuf(self) -> None:
        with raises("invalid-value", "", MessageError):
            parse_response(encode_finished(300)[:-1])

    def test_has_the_number_of_rounds(self) -> None:
        assert parse_response(encode_finished(300)).finished.rounds == 300

    @pytest.mark.parametrize("slot", [0, 3])
    def test_has_the_rejected_slot(self, slot: int) -> None:
        data = encode_rejection(7, slot, Status.NOT_FOUND, "the reason")

        found = parse_response(data).rejection

        right = pb.Rejection(round=7, slot=slot, status=5, reason="the reason")
        assert found == right

    def test_has_no_slot_if_the_whole_message_was_rejected(self) -> None:
        data = encode_rejection(7, None, Status.NOT_FOUND, "the reason")

        assert not parse_response(data).rejection.HasField("slot")


class TestSizeLimits:
    def test_follow_from_the_experiment(self) -> None:
        prepared = small()

        # One byte of indices, four float32, and framing.
        assert reply_bound(prepared.method, 1) == 17 + 2 * 64
        assert reply_bound(prepared.method, 3) == 3 * (17 + 64) + 64

    def test_admit_a_reply_of_all_devices(self) -> None:
        prepared = small(
            "devices.count=50",
            problem={"kind": "linear-regression", "dimension": 10_000},
            compressor={"kind": "identity"},
        )

        assert transport_bound(prepared.method) == reply_bound(prepared.method, 50) > MAX_JOIN_BYTES

    def test_admit_no_message_that_must_be_sent_in_chunks(self) -> None:
        prepared = small(
            problem={"kind": "quadratic", "dimension": 10**6}, compressor={"kind": "identity"}
        )

        assert (
            transport_bound(prepared.method) == MAX_MESSAGE_BYTES < reply_bound(prepared.method, 1)
        )

    def test_admit_a_join_of_all_devices(self) -> None:
        for count in (5, 3000):
            prepared = small(f"devices.count={count}")

            join = encode_join([2**32 - 1] * count)
            assert len(join) < transport_bound(prepared.method) < MAX_JOIN_BYTES

    def test_admit_a_ready_with_the_column_statistics_of_all_devices(self) -> None:
        scales = (Scales(np.zeros(50), np.ones(50)),) * 100

        ready = encode_ready(ReadyClaims(samples=(2**53,) * 100, scales=scales))

        assert 2**16 < len(ready) < transport_bound(small("devices.count=100").method, 50)

    def test_admit_slightly_larger_messages_so_that_they_are_rejected_with_a_reason(self) -> None:
        assert reply_bound(small().method, 5) < transport_bound(small().method) == 2**16


class TestSizeLimitOfAPlan:
    SMALL, LARGE = 300, 4000  # bytes of a compressed reply, and of a thousand float32

    def bound(self, kind: str, devices: tuple[int, ...] = (0,), **changes: Any) -> int:
        prepared = small(
            estimator={"kind": kind} | ({"start": "warm"} if kind == "ef21" else {}),
            compressor={"kind": "random-sparsification" if kind != "ef21" else "top-k", "keep": 4},
            problem={"kind": "quadratic", "dimension": 1000},
        )
        plan = replace(first_plan(prepared), **changes)
        bound = plan_bound(replies_to(prepared, plan), devices)
        assert bound <= reply_bound(prepared.method, len(devices))
        return bound

    def test_is_large_in_a_full_round(self) -> None:
        assert self.bound("byz-vr-marina", full_round=True) > self.LARGE

    def test_is_small_in_a_compressed_round(self) -> None:
        assert self.bound("byz-vr-marina", full_round=False) < self.SMALL

    def test_is_small_if_every_reply_is_compressed(self) -> None:
        assert self.bound("byz-dasha-page", full_round=True) < self.SMALL
        assert self.bound("byz-dasha-page", full_round=False) < self.SMALL

    def test_is_large_for_devices_without_an_accepted_reply(self) -> None:
        counted = (LastAccepted(), *[LastAccepted(1)] * 4)

        assert self.bound("ef21", (0,), last_accepted=counted) > self.LARGE
        assert self.bound("ef21", (1, 2), last_accepted=counted) < 2 * self.SMALL
        assert (
            self.LARGE < self.bound("ef21", (0, 1), last_accepted=counted) < self.LARGE + self.SMALL
        )


def test_rejects_a_fingerprint_that_is_not_a_sha256() -> None:
    data = pb.TrainRequest(ready=pb.Ready(arithmetic_sha256=bytes(5))).SerializeToString()

    with raises("wrong-size", "Ready.arithmetic_sha256", MessageError):
        parse_ready(data, 1, needs_samples=False)


class TestScales:
    @staticmethod
    def parse(mean: float, deviation: float) -> Scales | None:
        """Parse a Ready whose second column has these statistics."""
        scales = Scales(np.array([0.0, mean]), np.array([1.0, deviation]))
        data = encode_ready(ReadyClaims(scales=(scales,)))
        return parse_ready(data, 1, needs_samples=False, columns=2).scales[0]

    @pytest.mark.parametrize(("mean", "deviation"), [(-1e100, 0), (1e100, 1e100)])
    def test_may_reach_their_limits(self, mean: float, deviation: float) -> None:
        assert np.array(self.parse(mean, deviation)).tolist() == [[0, mean], [1, deviation]]

    @pytest.mark.parametrize(
        ("mean", "deviation"), [(-2e100, 1), (2e100, 1), (0, -1e-300), (0, 2e100)]
    )
    def test_are_limited_at_both_ends(self, mean: float, deviation: float) -> None:
        with raises("invalid-value", "Ready.scales", MessageError):
            self.parse(mean, deviation)

    @pytest.mark.parametrize("value", [-np.inf, np.inf, np.nan])
    def test_must_be_finite(self, value: float) -> None:
        with raises("not-finite", "Ready.scales", MessageError):
            self.parse(mean=value, deviation=1)
        with raises("not-finite", "Ready.scales", MessageError):
            self.parse(mean=0, deviation=value)
