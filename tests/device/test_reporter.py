"""Reports are computed in the background, so rounds do not wait for them."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from threading import Event
from typing import Any

import numpy as np
import pytest
from samples import first_plan, small

from comlad.engine import Assignment
from comlad.runs import ClaimedMetrics
from comlad.v1 import training_pb2 as pb
from comlad.wire import decode_welcome, encode_dataset, encode_report, encode_welcome, parse_report
from comlad_device import _reporter
from comlad_device._reporter import Reporter

STREAM = (3, 1)
OWN = {"kind": "softmax-regression", "data": "devices", "shape": [2], "classes": 2}


def reporter_and_round() -> tuple[Reporter, Callable[[int], Assignment]]:
    """The reporter of two devices for every fifth round, and the rounds that they are sent."""
    problem = OWN | {"standardize": False}
    prepared = small(problem=problem, coding=None, compressor=None, evaluation={"every": 5})
    message = encode_welcome(prepared, STREAM, encode_dataset({}).digest())
    welcome = decode_welcome(pb.TrainResponse.FromString(message).welcome)
    held_out = {
        3: {"features": np.array([[0.0, 1.0]]), "labels": np.array([0])},
        1: {"features": np.array([[1.0, 0.0], [2.0, 0.0]]), "labels": np.array([1, 0])},
    }
    first = first_plan(prepared).assignment_for(STREAM)
    return Reporter(welcome, held_out), lambda number: replace(first, round=number)


async def when(condition: Callable[[], Any]) -> Any:
    """The first true result."""
    async with asyncio.timeout(60):
        while not (result := condition()):
            await asyncio.sleep(0.001)
    return result


def test_have_the_metrics_of_each_device() -> None:
    async def test() -> None:
        reporter, round = reporter_and_round()

        reporter.start(round(5))
        (report,) = await when(reporter.take)

        loss = float(np.log(2))  # of a model of zeros
        assert parse_report(report, STREAM, 5) == [
            ClaimedMetrics(3, 5, loss, 1.0),
            ClaimedMetrics(1, 5, loss, 0.5),
        ]
        assert reporter.take() == []

    asyncio.run(test())


def test_are_left_out_while_an_earlier_model_is_evaluated(monkeypatch: pytest.MonkeyPatch) -> None:
    may_end, evaluated = Event(), list[int]()

    def encode(round: int, metrics: Any) -> bytes:
        evaluated.append(round)
        assert may_end.wait(60)
        return encode_report(round, metrics)

    async def test() -> None:
        reporter, round = reporter_and_round()
        for number in range(11):
            reporter.start(round(number))
            assert reporter.take() == []
            await when(lambda: evaluated)
        may_end.set()
        await when(reporter.take)
        reporter.start(round(15))
        await when(reporter.take)

    monkeypatch.setattr(_reporter, "encode_report", encode)
    asyncio.run(test())

    assert evaluated == [0, 15]
