import math
from typing import Any

import pytest
from support.expected_errors import raises

from comlad.errors import ConfigError, ErrorCode, MessageError
from comlad.rounds import MetricReport
from comlad.v1 import training_pb2 as pb
from comlad.wire import encode_join, encode_report, parse_report, starts_with_event


def message(round: int = 20, *parts: dict[str, Any]) -> bytes:
    report = pb.Report(round=round, parts=[pb.DeviceReport(**part) for part in parts])
    return pb.TrainRequest(report=report).SerializeToString()


def test_arrives_with_only_the_names_of_its_non_finite_numbers() -> None:
    metrics = [{"loss": 0.25, "Dice (foie) é": 0.5}, {"loss": math.inf}, {"a": 3, "b": math.nan}]

    data = encode_report(20, metrics)

    assert starts_with_event(data, "report")
    expected = {
        4: MetricReport(20, metrics[0]),
        0: MetricReport(20, {}, not_finite=("loss",)),
        7: MetricReport(20, {"a": 3.0}, not_finite=("b",)),
    }
    assert parse_report(data, (4, 0, 7)) == (20, expected)


GOOD = {"slot": 1, "names": ["loss"], "values": [0.5]}
MANY = {"names": [str(i) for i in range(33)], "values": [0.0] * 33}


@pytest.mark.parametrize(
    ("data", "code", "key"),
    [
        (message(20, GOOD | {"slot": 2}), "invalid-value", "parts"),
        (message(20, GOOD, GOOD), "invalid-value", "parts"),
        (message(20, {"slot": 1}), "invalid-value", "names"),
        (message(20, GOOD | {"values": [1.0, 2.0]}), "invalid-value", "names"),
        (message(20, GOOD | {"names": ["a", "a"], "values": [1, 2]}), "invalid-value", "names"),
        (message(20, GOOD | {"names": [""]}), "invalid-value", "names"),
        (message(20, GOOD | {"names": ["\x1b[2J"]}), "invalid-value", "names"),
        (message(20, GOOD | {"names": ["é" * 33]}), "invalid-value", "names"),
        (message(20, GOOD | MANY), "invalid-value", "names"),
        (message(20, *[GOOD] * 1000), "wrong-size", ""),
        (message(20, GOOD) + encode_join([1]), "invalid-value", "event"),
        (message(20, GOOD)[:-1], "invalid-value", ""),
    ],
)
def test_rejects_an_invalid_report(data: bytes, code: ErrorCode, key: str) -> None:
    assert starts_with_event(data, "report")

    with raises(code, key, MessageError):
        parse_report(data, (4, 0))


def test_accepts_the_largest_report_that_can_be_encoded() -> None:
    metrics = [{f"{i:064}": 0.1 for i in range(32)}] * 200

    assert len(parse_report(encode_report(2**32 - 1, metrics), range(200))[1]) == 200


def test_refuses_to_encode_a_report_that_no_server_accepts() -> None:
    metrics = [{f"{i:064}": 0.1 for i in range(32)}] * 1800

    with pytest.raises(ConfigError, match="run fewer devices per process"):
        encode_report(0, metrics)
