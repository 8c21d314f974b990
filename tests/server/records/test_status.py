from support.run_events import CLAIMED, ready, round_event, tracker_after

from comlad_server.records import device_table


def test_has_rows_for_each_device_for_shared_bytes_and_for_all() -> None:
    event = round_event(0, 3, missing=[2], rejected={"1": "bad"}, stray=[[0, "late"]])
    event["record"].bytes["up"].update(message=390, tcp=500)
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
    event["record"].device_bytes["up"]["message"][40:42] = [0, 240]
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
