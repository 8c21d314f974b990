from io import StringIO

import pytest
from msgspec import structs
from rich.console import Console
from support.expected_errors import raises
from support.run_events import CLAIMED, ready, round_event, tracker_after
from support.viewing import watch

from comlad.errors import Notice
from comlad_cli.commands.watch import line_printer, status_line, status_table
from comlad_server.records.events.base import Event
from comlad_server.records.events.defense import ReplyRejected
from comlad_server.records.events.shutdown import RunFinished
from comlad_server.records.events.startup import DevicesAwaited, RunStarted
from comlad_server.records.events.training import CheckpointWritten, RoundExtended, TrainingStalled
from comlad_server.records.status import RunStatus


def status_after(devices: int, *events: Event) -> RunStatus:
    return tracker_after(*events, devices=devices).status()


def test_describes_a_run_in_one_line() -> None:
    status = status_after(
        3,
        ready(0, 1),
        ReplyRejected(round=0, device=1, reason="too many bytes"),
        round_event(0, 3, missing=[0, 2], rejected={"1": "bad"}, accuracy=0.5, claimed=CLAIMED),
        CheckpointWritten(round=1, file="f", seconds=0.1),
    )

    # In `round_event`, each of the 3 devices sends 120 B and receives 1,200 B.
    assert status_line(status) == (
        "small: training, round 1 of 100; loss 1; accuracy 0.5; checkpoint at round 1; "
        "up 360 B, down 3.60 kB (message); 2 of 3 devices connected; "
        "late: 0; most faults: device 1, too many bytes"
    )


def test_says_why_a_run_is_waiting() -> None:
    seconds = iter(range(100))
    tracker = tracker_after(RunStarted(round=0), round_event(0, 3), clock=lambda: next(seconds))

    def shown() -> str:
        console = Console(file=StringIO(), width=120, record=True)
        console.print(status_table(tracker.status(), height=40, width=120))
        return f"{status_line(tracker.status())}\n{console.export_text()}"

    assert all(text in shown() for text in ("rounds/s", " left"))

    tracker.observe(TrainingStalled(devices=[2], needed=1, reason="too few"))

    assert shown().count("waiting for device 2") == 2
    assert shown().count("training cannot continue without device 2: too few") == 2
    assert not any(text in shown() for text in ("rounds/s", " left"))


def test_prints_a_line_for_each_new_state_but_not_for_each_round(
    capsys: pytest.CaptureFixture[str],
) -> None:
    show = line_printer(as_json=False)

    show(status_after(3, ready(0, 1)))
    for number in range(5):
        show(status_after(3, round_event(number, 3)))
    show(None)
    show(status_after(3, RunFinished(directory="out")))

    shown = capsys.readouterr().out.splitlines()
    assert [line.split(",")[0] for line in shown] == [
        "small: waiting for device 2",
        "small: training",
        "small: finished",
    ]


def test_shows_the_faulty_of_many_devices_in_a_table_that_fits() -> None:
    n = 200
    height = 30
    status = status_after(
        n,
        ready(*range(n - 1)),
        DevicesAwaited(devices=[n - 1]),
        round_event(0, n, missing=[150, n - 1], rejected={"77": "[b]too many[/b] bytes"}),
        RoundExtended(round=1, devices=[1], reason="too few", extensions_left=3),
    )
    console = Console(file=StringIO(), width=110, height=height, force_terminal=True)

    with console.capture() as capture:
        console.print(status_table(status, height, 110))

    lines = capture.get().splitlines()
    assert len(lines) < height
    shown = capture.get()
    for expected in ("150", "199", "late", "offline", "[b]too many[/b] bytes", "more"):
        assert expected in shown


def test_refuses_a_connection_to_another_machine_without_tls() -> None:
    with raises("missing", "--keys"):
        watch("10.0.0.1:5757")


def test_keeps_room_for_the_devices_if_there_are_long_warnings() -> None:
    status = status_after(4, ready(0, 1, 2, 3), round_event(0, 4))
    status = structs.replace(status, site_warnings=(Notice("long", "a long warning " * 30),) * 3)
    console = Console(file=StringIO(), width=80, record=True)

    console.print(status_table(status, height=24, width=80))

    lines = console.export_text().splitlines()
    assert len(lines) < 24
    assert sum("online" in line for line in lines) == 4
