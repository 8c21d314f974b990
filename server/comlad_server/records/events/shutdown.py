"""Events of the end of a run: the final model, the verdict, and the last devices."""

from typing import Self

from comlad.errors import Notice
from comlad.system.printable import printable
from comlad_server.records.events.base import Event
from comlad_server.records.events.text import MAX_WARNING_LENGTH, format_devices
from comlad_server.records.summary import Summary


class StopRequested(Event, frozen=True, tag="stopping"):
    """The server has been asked to stop. It writes its results first."""

    reason: str

    def message(self) -> str:
        return f"stopping: {self.reason}"


class FinalModelPending(Event, frozen=True, tag="delivering"):
    """The run waits for these devices to confirm the final model."""

    devices: list[int]

    in_json_output = True
    in_text_output = True

    def message(self) -> str:
        return f"sending the final model to {format_devices(self.devices)}"


class FinalModelUndelivered(Event, frozen=True, tag="undelivered"):
    """The wait for the final model has ended without these devices.

    Warns:
        final-model-undelivered: Devices asked for the final model, but did not confirm it in time.
            Fix: Start the server with --resume to offer it again. `devices.always_await` and
            `devices.wait_budget` allow more time.
    """

    devices: list[int]

    def message(self) -> Notice:
        text = (
            f"{format_devices(self.devices)} did not confirm the final model; start the server "
            "with --resume to offer it again"
        )
        return Notice("final-model-undelivered", text, tuple(self.devices))


class SummaryWritten(Event, frozen=True, tag="summary"):
    """The results of the run are final."""

    summary: Summary


class VerdictReached(Event, frozen=True, tag="verdict"):
    """The run has a verdict. On stdout, the closing lines show it."""

    kind: str
    text: str
    exit_status: int

    in_json_output = True

    def message(self) -> str:
        return f"verdict: {self.text}"

    @classmethod
    def of(cls, summary: Summary) -> Self:
        """The event for the verdict in a summary."""
        verdict = summary.verdict
        text = printable(str(verdict), MAX_WARNING_LENGTH)
        return cls(kind=verdict.kind, text=text, exit_status=verdict.exit_status)


class RunFinished(Event, frozen=True, tag="finished"):
    """The run is complete. The server may still wait for absent devices."""

    directory: str

    in_json_output = True

    def message(self) -> str:
        return f"finished; results in {self.directory}"


class RunStopped(Event, frozen=True, tag="stopped"):
    """The run has ended early.

    Warns:
        run-ended-early: The run was stopped or has failed. Its results so far are written.
            Fix: Remove the stated cause, and continue with --resume. A diverged run must start
            again.
    """

    reason: str
    resumable: bool

    in_json_output = True

    def message(self) -> Notice:
        text = f"the run ended early: {self.reason}"
        return Notice("run-ended-early", text)


class ServerStaying(Event, frozen=True, tag="staying"):
    """The server stays for devices that have missed the end of the run."""

    devices: list[int]
    seconds: float

    def message(self) -> str:
        return (
            f"waiting up to {self.seconds:g} s (--stay) to tell {format_devices(self.devices)} "
            "that the run is over"
        )


class DevicesNotified(Event, frozen=True, tag="told"):
    """Devices have reconnected after the run, and were told that it is over."""

    devices: list[int]

    def message(self) -> str:
        return f"told {format_devices(self.devices)} that the run is over"
