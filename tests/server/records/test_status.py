from typing import Any, cast

import pytest
from support.run_events import CLAIMED, ready, round_event, tracker_after

from comlad_server.monitoring.dashboard.devices import describe_devices
from comlad_server.records import device_columns
from comlad_server.records.device_columns import Column
from comlad_server.records.device_table import device_table
from comlad_server.records.status import RunStatus


def test_has_rows_for_each_device_for_shared_bytes_and_for_all() -> None:
    event = round_event(0, 3, missing=[2], rejected={"1": "bad"}, stray=[[0, "late"]])
    cast("dict[str, int]", event.record.bytes["up"]).update(message=390, tcp=500)
    status = tracker_after(ready(0, 1), event).status()

    assert device_table(status, ["replies", "layers"], marked=[1]) == [
        "                                               up B                 down B",
        "device  accepted  missing  rejected  stray  payload  message  tcp  payload  message",
        "     0         1        0         0      1      100      120          1000     1200",
        "   * 1         0        0         1      0      100      120          1000     1200",
        "     2         0        1         0      0      100      120          1000     1200",
        "shared         0        0         0      0        0       30             0        0",
        "   all         1        1         1      1      300      390  500     3000     3600",
    ]


def test_shows_the_faulty_and_the_busy_of_many_devices() -> None:
    event = round_event(0, 100, missing=[60], stray=[[70, "late"]])
    event.record.device_bytes["up"]["message"][40:42] = [0, 240]
    status = tracker_after(ready(*range(99)), event, devices=100).status()

    names = [line[:7].strip() for line in device_table(status, ["replies"], limit=4)[2:]]

    assert names == ["41", "60", "70", "99", "96 more", "all"]


def test_leaves_out_columns_that_are_empty_or_do_not_fit() -> None:
    replies = {"distance": [12.3456, None, None]}
    stray = [[0, "a long reason"]]
    status = tracker_after(
        round_event(0, 3, claimed=CLAIMED, replies=replies, stray=stray)
    ).status()

    lines = device_table(status, ["reported", "measured", "failure"], width=36)

    assert lines[1:4] == [
        "device  distance  failure",
        "     0     12.35  invalid message",
        "        └ a long reason",
    ]


def test_one_new_column_appears_in_the_terminal_and_the_dashboard(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    column = Column(
        lambda device: device.last_round,
        device_columns.Terminal("replies", ("last", "reply")),
        device_columns.Web("Last reply", "count"),
    )
    monkeypatch.setattr(device_columns, "COLUMNS", (*device_columns.COLUMNS, column))
    status = tracker_after(round_event(0, 3), round_event(1, 3, missing=[2])).status()

    lines = device_table(status, ["replies"])
    in_dashboard = describe_devices(status, means={})["columns"][-1]

    assert [line.split()[-1] for line in lines[:5]] == ["last", "reply", "1", "1", "0"]
    assert (in_dashboard["heading"], in_dashboard["values"]) == ("Last reply", [1, 1, 0])


def test_a_new_column_gets_its_total(monkeypatch: pytest.MonkeyPatch) -> None:
    style = device_columns.Terminal("replies", ("", "kept"), has_total=True)
    column = Column(lambda device: device.kept_rounds, style)
    monkeypatch.setattr(device_columns, "COLUMNS", (*device_columns.COLUMNS, column))
    status = tracker_after(round_event(0, 3), round_event(1, 3, missing=[2])).status()

    last_line = device_table(status, ["replies"])[-1].split()

    assert (last_line[0], last_line[-1]) == ("all", "5")


def test_keeps_the_keys_of_a_device_even_if_they_are_empty() -> None:
    device = tracker_after().status().to_json()["devices"][0]

    assert device.keys() >= {
        *("device", "site", "accepted", "missing", "rejected", "stray", "bytes", "last_round"),
        *("reason", "claimed", "distance", "seconds", "utilization", "mismatched_build", "caught"),
        *("connected", "late", "peer"),
    }
    assert "sums" not in device


def test_does_not_change_with_later_rounds() -> None:
    tracker = tracker_after(round_event(0, 3))
    status = tracker.status()
    keys = status.to_json()

    tracker.observe(round_event(1, 3, claimed=CLAIMED, missing=[1]))

    assert status.to_json() == keys


@pytest.mark.parametrize(
    "keys", [{"accepted": "1"}, {"claimed": {"metrics": [1]}}, {"failure": {}}, {"bytes": {}}]
)
def test_rejects_a_wrong_type_from_the_network(keys: dict[str, Any]) -> None:
    status = tracker_after(round_event(0, 3)).status().to_json()
    status["devices"][1] |= keys

    with pytest.raises(ValueError, match=r"devices\[1\]|bytes"):
        RunStatus.from_json(status)
