import pytest

from comlad.v1 import training_pb2 as pb
from comlad_device.training.unused_updates import UnusedLog


def test_logs_a_few_lines_per_minute_and_counts_the_rest(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    log = UnusedLog(clock=lambda: now)

    for round in range(100):
        log.unused(pb.Unused(round=round, reason="it is late\n\x1b"))
    now = 60.0
    log.unused(pb.Unused(round=100, reason="it is late"))

    assert caplog.messages[2:] == [
        "round 2: the server did not use the update, because it is late��",
        "the server did not use 97 more updates",
        "round 100: the server did not use the update, because it is late",
    ]


def test_explains_each_update_once_under_its_own_round(caplog: pytest.LogCaptureFixture) -> None:
    log = UnusedLog(clock=lambda: 0.0)

    log.round_started(3)
    log.unused(pb.Unused(round=3, reason="it is late"))
    log.rejected(pb.Rejection(round=5, reason="round 5 is open"))
    log.round_started(5)
    log.rejected(pb.Rejection(round=6, slot=0, reason="not finite"))

    assert caplog.messages == [
        "round 3: the server did not use the update, because it is late",
        "round 5: the server did not use the update, because it was rejected: not finite",
    ]
