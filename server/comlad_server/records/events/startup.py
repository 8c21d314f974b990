"""Events of the start of a run: addresses, resumption, and the wait for the first round."""

from collections.abc import Mapping
from typing import Any, Self

from msgspec import structs

from comlad.errors import Notice, join_names
from comlad_server.records.events.base import Event
from comlad_server.records.events.text import format_devices, with_advice
from comlad_server.records.json_values import from_json_values
from comlad_server.records.restarts import Restart


class ServerListening(Event, frozen=True, tag="listening"):
    """Devices can now connect."""

    address: str

    in_json_output = True
    in_text_output = True

    def message(self) -> str:
        return f"listening on {self.address}"


class MetricsServed(Event, frozen=True, tag="metrics"):
    """The Prometheus endpoint has started."""

    address: str

    in_json_output = True

    def message(self) -> str:
        return f"metrics on http://{self.address}/metrics"


class DashboardServed(Event, frozen=True, tag="dashboard"):
    """The dashboard has started."""

    url: str

    in_json_output = True
    in_text_output = True

    def message(self) -> str:
        return f"dashboard on {self.url}"


class RunResumed(Event, frozen=True, tag="resumed"):
    """An unfinished run continues after a restart.

    Warns:
        rounds-repeated: The checkpoint is older than the last finished round, so the resumed run
            repeats the rounds in between.
            Fix: No action is needed for this run. To lose fewer rounds in a crash, lower
            --checkpoint-every.
    """

    restart: Restart

    in_json_output = True

    def message(self) -> str | Notice:
        restart = self.restart
        if restart.file is None:
            text = "there is no checkpoint yet, so the run starts again at round 0"
        else:
            text = f"resuming at round {restart.round} from {restart.file}"
        if not restart.again:
            return text
        text += f"; repeating {restart.repeated_rounds()}, whose earlier results are discarded"
        return Notice("rounds-repeated", text)

    def to_json(self) -> dict[str, Any]:
        return dict(event=self.name(), **structs.asdict(self.restart))

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Self:
        return cls(from_json_values(fields, Restart))


class RunAlreadyFinished(Event, frozen=True, tag="already_finished"):
    """--resume has found a finished run.

    Warns:
        already-finished: The resumed run has no rounds left, so its results stay unchanged.
            Fix: To train for longer, raise `rounds`. To start again, pass --overwrite instead of
            --resume.
    """

    directory: str
    restored: tuple[str, ...] = ()  # the model files that were missing or damaged

    def message(self) -> Notice:
        text = f"the run in {self.directory} has already finished; keeping its results"
        if self.restored:
            text += f", and restoring {join_names(self.restored)} from the last checkpoint"
        return Notice("already-finished", text)


class DevicesAwaited(Event, frozen=True, tag="waiting"):
    """The run cannot start or continue without more of these devices.

    Warns:
        waiting-for-devices: The run is waiting for devices to connect, to download the dataset, or
            to finish an unusually long round.
            Fix: Check that the devices are running with the right `--server`. To train without
            them, set or lower `devices.quorum`.
    """

    devices: list[int]
    advice: str = ""

    in_json_output = True

    def message(self) -> Notice:
        text = with_advice(f"waiting for {format_devices(self.devices)}", self.advice)
        return Notice("waiting-for-devices", text, tuple(self.devices))

    def stdout_text(self) -> str:
        return f"still waiting for {format_devices(self.devices)}"


class DatasetDownloading(Event, frozen=True, tag="downloading"):
    """Devices are connected, but still download the dataset."""

    devices: list[int]
    mb: float  # sent so far, to all of them together
    of_mb: float

    in_json_output = True
    in_text_output = True

    def message(self) -> str:
        return (
            f"waiting for {format_devices(self.devices)} to download the dataset: {self.mb:.2f} "
            f"of {self.of_mb:.2f} MB sent"
        )


class RunStarted(Event, frozen=True, tag="started"):
    """Enough devices are ready, and the rounds begin."""

    round: int

    in_json_output = True

    def message(self) -> str:
        return f"starting at round {self.round}"
