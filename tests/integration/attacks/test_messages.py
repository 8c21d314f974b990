"""Invalid messages: rejected with the right status and counted, and the run continues."""

import struct
from pathlib import Path
from typing import Any

import grpc
import pytest
from support.cluster import PATIENCE_S, read_rounds, wait_until
from support.loopback import loopback_server
from support.scripts.stranger import Stranger, join, request

pytestmark = pytest.mark.integration

Q = 20
BYZANTINE = 2
EXPERIMENT: dict[str, Any] = {
    "name": "messages",
    "rounds": 3,
    # With only three devices, the run continues without the attacker only if that lowers f.
    "devices": {"count": 3, "byzantine": [BYZANTINE], "deadline_s": PATIENCE_S, "missing": "fault"},
    "problem": {"kind": "linear-regression", "dimension": Q},
    "compressor": {"kind": "random-sparsification", "keep": 2},
    "attack": {"command": ["by-hand"]},
    "step": {"learning_rate": 1e-6},
}
# The indices 0 and 1: three low bits of each, then two 1s.
GOOD = {"indices": b"\xc0", "values": struct.pack("<2f", 1, 2)}


def good_reply(asked: Any) -> Any:
    return reply(asked, [{"slot": 0, **GOOD}])


def reply(asked: Any, parts: list[dict[str, Any]], **fields: Any) -> Any:
    return request(reply={"round": asked.round, "plan_id": asked.plan_id, "parts": parts} | fields)


def sparse(**fields: Any) -> list[dict[str, Any]]:
    return [{"slot": 0, **GOOD, **fields}]


# These replies are rejected: the round closes without the device.
INVALID = {
    "an index out of range": (sparse(indices=b"\x7f\x02"), "INVALID_ARGUMENT"),
    "too few indices": (sparse(indices=b"\x40"), "INVALID_ARGUMENT"),
    "not a number": (sparse(values=struct.pack("<2f", 1, float("nan"))), "INVALID_ARGUMENT"),
    "infinity": (sparse(values=struct.pack("<2f", 1, float("inf"))), "INVALID_ARGUMENT"),
    "too many values": (sparse(values=bytes(12)), "INVALID_ARGUMENT"),
    "no vector": ([{"slot": 0}], "INVALID_ARGUMENT"),
}


# These are not replies of this device to this round, which waits for one.
MISADDRESSED = {
    "another round": ({"round": 10**6}, 0, "FAILED_PRECONDITION"),
    "another plan": ({"plan_id": 12345}, 0, "FAILED_PRECONDITION"),
    "a device of another process": ({}, 1, "NOT_FOUND"),
}

# These are not parsed at all.
UNREADABLE = {
    "too many bytes": (bytes(4096), "RESOURCE_EXHAUSTED"),
    "a truncated message": (b"\x1a\x40\x08\x01", "INVALID_ARGUMENT"),
}


def test_rejects_replies_with_invalid_vectors(tmp_path: Path) -> None:
    rejections = {}

    with (
        loopback_server(EXPERIMENT | {"rounds": len(INVALID)}, tmp_path) as server,
        server.devices([0, 1]),
        Stranger(server.address, [BYZANTINE]) as byzantine,
    ):
        for kind, (parts, _) in INVALID.items():
            byzantine.send(reply(byzantine.read_round(), parts))
            rejections[kind] = byzantine.read().rejection
        summary = server.finish()

    for kind, (_, status) in INVALID.items():
        assert rejections[kind].status == grpc.StatusCode[status].value[0], kind
        assert rejections[kind].slot == 0
    assert_faults(summary, len(INVALID))
    assert all(list(record["rejected"]) == [str(BYZANTINE)] for record in read_rounds(server.out))
    assert summary["loss"]["final"] < summary["loss"]["initial"]


def test_rejects_unreadable_messages(tmp_path: Path) -> None:
    rejections = {}

    with (
        loopback_server(EXPERIMENT | {"rounds": len(UNREADABLE)}, tmp_path) as server,
        server.devices([0, 1]),
        Stranger(server.address, [BYZANTINE]) as byzantine,
    ):
        for kind, (data, _) in UNREADABLE.items():
            byzantine.read_round()
            byzantine.send(data)
            rejections[kind] = byzantine.read().rejection
        summary = server.finish()

    for kind, (_, status) in UNREADABLE.items():
        assert rejections[kind].status == grpc.StatusCode[status].value[0], kind
    assert_faults(summary, len(UNREADABLE))


def test_accepts_a_reply_after_misaddressed_ones(tmp_path: Path) -> None:
    rejections = {}

    with (
        loopback_server(EXPERIMENT | {"rounds": len(MISADDRESSED)}, tmp_path) as server,
        server.devices([0, 1]),
        Stranger(server.address, [BYZANTINE]) as byzantine,
    ):
        for kind, (fields, slot, _) in MISADDRESSED.items():
            asked = byzantine.read_round()
            byzantine.send(reply(asked, [{"slot": slot, **GOOD}], **fields))
            rejections[kind] = byzantine.read().rejection
            byzantine.send(good_reply(asked))
        summary = server.finish()

    for kind, (_, _, status) in MISADDRESSED.items():
        assert rejections[kind].status == grpc.StatusCode[status].value[0], kind
    assert_faults(summary, stray=len(MISADDRESSED))
    assert all(not record["rejected"] for record in read_rounds(server.out))


def test_a_declined_message_cannot_skip_a_round_of_a_built_in_problem(tmp_path: Path) -> None:
    devices = EXPERIMENT["devices"] | {"quorum": 3}
    with (
        loopback_server(EXPERIMENT | {"devices": devices}, tmp_path) as server,
        server.devices([0, 1]),
        Stranger(server.address, [BYZANTINE]) as byzantine,
    ):
        byzantine.read_round()

        byzantine.send(request(declined={}))

        wait_until(lambda: server.count("cut_off") == 1, "the end of the stream")
        assert server.stop()["rounds"] == 0


def test_continues_if_grpc_rejects_a_message(tmp_path: Path) -> None:
    with (  # the server stays, otherwise it could be gone before the device has read its status
        loopback_server(EXPERIMENT, tmp_path, stay_s=PATIENCE_S) as server,
        server.devices([0, 1]),
        Stranger(server.address, [BYZANTINE]) as byzantine,
    ):
        byzantine.read_round()
        byzantine.send(bytes(2**23))
        with pytest.raises(grpc.RpcError) as error:
            consume(byzantine)
        wait_until(lambda: server.count("staying") == 1, "the end of the run")
        with Stranger(server.address) as late:
            late.send(join([BYZANTINE]))
            assert late.read().finished.rounds == 3
        summary = server.finish()

    assert error.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert summary["rounds"] == 3
    assert summary["faults"]["by_device"] == {
        str(BYZANTINE): {"missing": 3, "rejected": 0, "stray": 0}
    }


def test_accepts_the_first_of_two_replies(tmp_path: Path) -> None:
    with (
        loopback_server(EXPERIMENT, tmp_path) as server,
        Stranger(server.address, [BYZANTINE]) as byzantine,
    ):
        with server.devices([0, 1]):
            asked = byzantine.read_round()
            parts = [{"slot": 0, **GOOD}, {"slot": 0, **GOOD}]
            byzantine.send(reply(asked, parts))
            rejection = byzantine.read().rejection
            for _ in range(2):
                byzantine.send(good_reply(byzantine.read_round()))
            summary = server.finish()

    assert rejection.status == grpc.StatusCode.ALREADY_EXISTS.value[0]
    assert_faults(summary, stray=1)


def test_ends_the_stream_of_a_device_that_is_rejected_too_often(tmp_path: Path) -> None:
    with (
        loopback_server(EXPERIMENT, tmp_path) as server,
        Stranger(server.address, [BYZANTINE]) as byzantine,
    ):
        with server.devices([0, 1]):
            asked = byzantine.read_round()
            for _ in range(100):
                byzantine.send(reply(asked, sparse(), round=7))
            with pytest.raises(grpc.RpcError) as error:
                consume(byzantine)
            summary = server.finish()

    assert error.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert summary["rounds"] == 3
    assert summary["faults"]["by_device"][str(BYZANTINE)]["stray"] > 1


NOT_JOINED = {
    "a reply before it joined": (request(reply={"round": 0}), "NOT_FOUND"),
    "a device that does not exist": (join([3]), "NOT_FOUND"),
    "no version": (request(join={"device_ids": [2]}), "FAILED_PRECONDITION"),
    "no device": (join([]), "INVALID_ARGUMENT"),
    "a device twice": (join([2, 2]), "INVALID_ARGUMENT"),
    "a device that is taken": (join([0]), "ALREADY_EXISTS"),
    "bytes that are not a message": (b"\xff\xff\xff", "INVALID_ARGUMENT"),
}


def test_ends_streams_that_do_not_join_correctly(tmp_path: Path) -> None:
    calls = {}

    with loopback_server(EXPERIMENT, tmp_path) as server:
        with server.devices([1]), Stranger(server.address, [0]) as first:
            for kind, (message, _) in NOT_JOINED.items():
                with Stranger(server.address) as hostile:
                    hostile.send(message)
                    calls[kind] = hostile.call.code(), hostile.call.details()
            with Stranger(server.address, [BYZANTINE]) as byzantine:
                for _ in range(EXPERIMENT["rounds"]):
                    for device in (first, byzantine):
                        device.send(good_reply(device.read_round()))
                summary = server.finish()

    for kind, (_, status) in NOT_JOINED.items():
        code, reason = calls[kind]
        assert code == grpc.StatusCode[status], kind
        assert reason, kind
    assert summary["faults"] == {
        "missing": 0,
        "rejected": 0,
        "stray": 0,
        "strangers": len(NOT_JOINED),
        "by_device": {},
    }


def test_has_no_dataset_with_another_digest(tmp_path: Path) -> None:
    with (
        loopback_server(EXPERIMENT, tmp_path) as server,
        Stranger(server.address, [0]) as device,
        pytest.raises(grpc.RpcError) as error,
    ):
        device.fetch_dataset(bytes(32))

    assert error.value.code() == grpc.StatusCode.NOT_FOUND


def consume(byzantine: Stranger) -> None:
    while True:
        byzantine.read()


def assert_faults(summary: dict[str, Any], rejected: int = 0, stray: int = 0) -> None:
    faults = {"missing": 0, "rejected": rejected, "stray": stray}
    assert summary["faults"] == faults | {"strangers": 0, "by_device": {str(BYZANTINE): faults}}
