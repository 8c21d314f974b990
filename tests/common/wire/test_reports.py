import math
from typing import Any

import pytest
from support.expected_errors import raises

from comlad.errors import ConfigError, ErrorCode, MessageError
from comlad.rounds.evaluation import MetricReport
from comlad.rounds.script_reports import check_metrics
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import encode_join, encode_report, parse_report
from comlad.wire.pieces import as_field, starts_with_event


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
        (message(20, GOOD | {"names": ["é" * 32 + "a"]}), "invalid-value", "names"),
        (message(20, GOOD | MANY), "invalid-value", "names"),
        (message(20, GOOD | {"names": ["a", "b"]}), "invalid-value", "names"),
        (message(20, GOOD) + encode_join([1]), "invalid-value", "event"),
        (message(20, GOOD)[:-1], "invalid-value", ""),
    ],
    ids=lambda value: value if isinstance(value, str) else "report",
)
def test_rejects_an_invalid_report(data: bytes, code: ErrorCode, key: str) -> None:
    assert starts_with_event(data, "report")

    with raises(code, key, MessageError):
        parse_report(data, (4, 0))


def test_has_no_part_for_a_device_without_metrics() -> None:
    data = encode_report(3, [{}, {"a": 1}])

    assert parse_report(data, (4, 0)) == (3, {0: MetricReport(3, {"a": 1.0})})


def test_the_name_of_a_metric_must_be_a_string() -> None:
    metrics: Any = {1: 0.5}

    with pytest.raises(ValueError, match="printable text"):
        check_metrics(metrics)


LARGEST = {f"{i:064}": 0.1 for i in range(32)}


@pytest.mark.parametrize("devices", [1, 3])
def test_accepts_the_largest_report_that_can_be_encoded(devices: int) -> None:
    data = encode_report(2**32 - 1, [LARGEST] * devices)

    assert len(parse_report(data, range(devices))[1]) == devices


def test_refuses_to_encode_a_report_that_no_server_accepts(monkeypatch: pytest.MonkeyPatch) -> None:
    limit = len(encode_report(0, [{"a": 1}]))
    monkeypatch.setattr("comlad.wire.control.MAX_MESSAGE_BYTES", limit)

    encode_report(0, [{"a": 1}])
    with pytest.raises(ConfigError, match="run fewer devices per process"):
        encode_report(0, [{"ab": 1}])
    with pytest.raises(ValueError, match="32 metrics"):
        encode_report(0, [LARGEST | {"a": 1}])


def test_is_limited_in_size() -> None:
    limit = 2 * (32 * 77 + 12) + 16  # two devices with 32 metrics of 77 bytes, and the framing
    report = message(20, GOOD)
    largest = report + b"".join(as_field(15, [bytes(limit - len(report) - 3)]))

    assert len(largest) == limit
    parse_report(largest, (4, 0))
    with raises("wrong-size", "", MessageError):
        parse_report(largest + b"\0", (4, 0))
