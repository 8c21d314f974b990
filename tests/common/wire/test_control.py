from typing import Any, cast

import pytest
from support.expected_errors import raises

from comlad.errors import MessageError, Status
from comlad.rounds.arithmetic import Arithmetic
from comlad.rounds.stages.failure import Failure, FailureReason
from comlad.system.tls import PeerIdentity, parse_identity
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import (
    MAX_JOIN_BYTES,
    ReadyClaims,
    encode_checkpoints,
    encode_failure_report,
    encode_finished,
    encode_join,
    encode_ready,
    encode_rejection,
    parse_join,
    parse_ready,
    parse_response,
)
from comlad.wire.failures import encode_unused
from comlad.wire.pieces import as_field, parse_request


def rejection_of(devices: list[int]) -> MessageError:
    with pytest.raises(MessageError) as caught:
        parse_join(pb.TrainRequest.FromString(encode_join(devices)), 5)
    return caught.value


class TestJoin:
    @pytest.mark.parametrize("version", [5, 7])
    def test_must_have_the_version_of_the_server(self, version: int) -> None:
        request = pb.TrainRequest(join=pb.Join(device_ids=[0], protocol=version))

        with raises("mismatch", "protocol", MessageError) as caught:
            parse_join(request, 5)

        assert f"protocol {version}, but the server uses 6; update the program" in str(caught.value)

    @pytest.mark.parametrize("devices", [(0,), (3, 4, 1)])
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
        [([], (0, 2, 3)), ([3, 0], (3, 0))],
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

    def test_selects_the_devices_of_a_certificate_only_if_they_all_exist(self) -> None:
        request = parse_request(encode_join([]), MAX_JOIN_BYTES)
        identity = PeerIdentity.of_devices([0, 2, 3, 4])

        assert parse_join(request, 5, identity) == (0, 2, 3, 4)
        with raises("unknown-name", "device_ids", MessageError):
            parse_join(request, 4, identity)

    @pytest.mark.parametrize("size", [1, 15, 17])
    def test_must_have_a_process_key_of_16_bytes_or_none(self, size: int) -> None:
        request = parse_request(encode_join([0], bytes(size)), MAX_JOIN_BYTES)

        with raises("wrong-size", "Join.process_key", MessageError):
            parse_join(request, 5)

    def test_has_the_requests_of_the_process(self) -> None:
        last_run = pb.FinishedRun(run_id="run", rounds=3)

        data = encode_join([2], b"k" * 16, wants_model=True, last_run=last_run)

        request = parse_request(data, MAX_JOIN_BYTES)
        assert parse_join(request, 5) == (2,)
        assert request.join.process_key == b"k" * 16
        assert request.join.wants_model
        assert request.join.last_run == last_run

    def test_is_repeated_in_a_failure_report(self) -> None:
        data = encode_failure_report([2], b"k" * 16, Failure(FailureReason.SIGNAL, "killed"))

        report = pb.ReportFailureRequest.FromString(data)
        assert report.join == parse_request(encode_join([2], b"k" * 16), 100).join
        assert report.failure == pb.Failure(reason=pb.FAILURE_REASON_SIGNAL, text="killed")

    def test_is_rejected_with_a_short_message(self) -> None:
        assert len(str(rejection_of([1] * 1000))) < 100


class TestReady:
    @pytest.mark.parametrize(
        "claims",
        [
            ReadyClaims(),
            ReadyClaims(model_id=0, audited=True, resume=pb.Resume()),
            ReadyClaims(buffers_id=0, wants_unused=True),
            ReadyClaims(
                samples=(1, 2**53),
                arithmetic=Arithmetic(bytes(32), "a build"),
                model_id=5,
                resume=pb.Resume(plan_id=7, offset=8, has_round=True),
                script_version="v" * 64,
                has_local_tensors=True,
                data_digests=(9, 10),
                buffers_id=6,
            ),
        ],
    )
    def test_arrives_with_all_its_claims(self, claims: ReadyClaims) -> None:
        assert parse_ready(encode_ready(claims), 2, needs_samples=False) == claims

    def test_may_have_the_retired_fields_held_out_and_scales(self) -> None:
        held_out = b"".join(as_field(2, [bytes([5])]))
        scales = b"".join(as_field(5, [bytes(16)]))
        ready = pb.Ready.FromString(pb.Ready(samples=[7]).SerializeToString() + held_out + scales)
        data = pb.TrainRequest(ready=ready).SerializeToString()

        assert parse_ready(data, 1, needs_samples=True) == ReadyClaims(samples=(7,))

    def test_is_limited_to_2_mib(self) -> None:
        # The tags and lengths of Ready and its field take 8 bytes.
        largest = ReadyClaims(arithmetic=Arithmetic(build="b" * (2**21 - 8)))
        too_large = ReadyClaims(arithmetic=Arithmetic(build="b" * (2**21 - 7)))

        parse_ready(encode_ready(largest), 1, needs_samples=False)
        with raises("wrong-size", "", MessageError):
            parse_ready(encode_ready(too_large), 1, needs_samples=False)

    @pytest.mark.parametrize(
        ("counts", "needed", "code", "key"),
        [
            ({}, True, "wrong-size", "Ready.samples"),
            ({"samples": [5]}, False, "wrong-size", "Ready.samples"),
            ({"samples": [5, 0]}, False, "invalid-value", "Ready.samples"),
            ({"samples": [2**53 + 1, 5]}, False, "invalid-value", "Ready.samples"),
        ],
    )
    def test_must_not_have_impossible_numbers(
        self, counts: dict[str, Any], needed: bool, code: str, key: str
    ) -> None:
        with pytest.raises(MessageError) as caught:
            parse_ready(encode_ready(ReadyClaims(**counts)), 2, needs_samples=needed)

        assert (caught.value.code, caught.value.key) == (code, key)

    def test_of_a_script_must_not_have_a_number_of_samples(self) -> None:
        parse_ready(encode_ready(ReadyClaims()), 1, needs_samples=False, is_script=True)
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

    def test_has_the_rounds_of_a_notice(self) -> None:
        finished = parse_response(encode_finished(300, best_rounds=0)).finished

        assert finished == pb.Finished(rounds=300, best_rounds=0)
        assert parse_response(encode_checkpoints([20, 10])).checkpoints.rounds == [10, 20]
        assert parse_response(encode_unused(3, "late")).unused == pb.Unused(round=3, reason="late")

    @pytest.mark.parametrize("slot", [0, 3])
    def test_has_the_rejected_slot(self, slot: int) -> None:
        data = encode_rejection(7, slot, Status.NOT_FOUND, "the reason")

        found = parse_response(data).rejection

        right = pb.Rejection(round=7, slot=slot, status=5, reason="the reason")
        assert found == right

    def test_has_no_slot_if_the_whole_message_was_rejected(self) -> None:
        data = encode_rejection(7, None, Status.NOT_FOUND, "the reason")

        assert not parse_response(data).rejection.HasField("slot")


def test_rejects_a_fingerprint_that_is_not_a_sha256() -> None:
    data = pb.TrainRequest(ready=pb.Ready(arithmetic_sha256=bytes(5))).SerializeToString()

    with raises("wrong-size", "Ready.arithmetic_sha256", MessageError):
        parse_ready(data, 1, needs_samples=False)
