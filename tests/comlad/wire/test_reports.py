import math
from typing import Any

import pytest
from expected_errors import raises

from comlad.errors import ErrorCode, MessageError
from comlad.runs import ClaimedMetrics
from comlad.v1 import training_pb2 as pb
from comlad.wire import encode_join, encode_report, is_report, parse_report


def message(round: int = 20, *parts: dict[str, Any]) -> bytes:
    report = pb.Report(round=round, parts=[pb.DeviceReport(**part) for part in parts])
    return pb.TrainRequest(report=report).SerializeToString()


def test_arrives_as_it_was_sent() -> None:
    metrics = [{"loss": 0.25, "accuracy": 0.5}, {"loss": math.inf, "accuracy": 0.0}, {"loss": 3.0}]

    data = encode_report(20, metrics)

    assert is_report(data)
    assert parse_report(data, (4, 0, 7), 10) == [
        ClaimedMetrics(4, 20, 0.25, 0.5),
        ClaimedMetrics(0, 20, None, 0.0),
        ClaimedMetrics(7, 20, 3.0, None),
    ]


GOOD = {"slot": 1, "loss": 0.5, "accuracy": 0.5}


@pytest.mark.parametrize(
    ("data", "code", "key"),
    [
        (message(15, GOOD), "invalid-value", "round"),
        (message(), "invalid-value", "parts"),
        (
            message(20, {"slot": 2}),
            "invalid-value",
            "parts",
        ),
        (
            message(20, GOOD, GOOD),
            "invalid-value",
            "parts",
        ),
        (message(20, GOOD | {"loss": math.nan}), "not-finite", "loss"),
        (message(20, GOOD | {"loss": -math.inf}), "not-finite", "loss"),
        (message(20, GOOD | {"accuracy": 93.0}), "invalid-value", "accuracy"),
        (message(20, GOOD | {"accuracy": math.nan}), "invalid-value", "accuracy"),
        (message(20, *[GOOD] * 1000), "wrong-size", ""),
        (message(20, GOOD) + encode_join([1]), "invalid-value", "event"),
        (message(20, GOOD)[:-1], "invalid-value", ""),
    ],
)
def test_rejects_an_invalid_report(data: bytes, code: ErrorCode, key: str) -> None:
    assert is_report(data)

    with raises(code, key, MessageError):
        parse_report(data, (4, 0), 10)


def test_of_many_devices_is_not_too_large() -> None:
    metrics = [{"loss": 0.1, "accuracy": 0.1}] * 5000

    assert len(parse_report(encode_report(2**32 - 1, metrics), range(5000), 1)) == 5000
