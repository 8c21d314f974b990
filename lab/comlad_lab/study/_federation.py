"""Run the variants of a study on a real federation: `comlad study --listen`.

Each site runs `comlad-device --keep-running`, which joins each run that appears at the address. The
study starts one `comlad-server` after another. Each run keeps its output directory, so a study that
was killed resumes its unfinished run.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from comlad.config import check_address, split_address
from comlad.errors import ConfigError, Notice
from comlad.experiment import Experiment
from comlad.system.addresses import check_listen_security


@dataclass(frozen=True, slots=True)
class WaitingDevices:
    """Where the devices of a federation wait for the next run.

    Args:
        listen: The server's address, as HOST:PORT.
        keys: The server's certificate directory; it enables mutual TLS.
        insecure: Whether to accept remote devices without TLS.

    Raises:
        ConfigError: The address has no fixed port, or the security options conflict.
    """

    listen: str
    keys: Path | None = None
    insecure: bool = False

    def __post_init__(self) -> None:
        check_address("--listen", self.listen)
        _, port = split_address(self.listen)
        if port == 0:
            message = "--listen needs the port at which the devices wait, such as 0.0.0.0:5757"
            raise ConfigError(message, key="--listen")

        check_listen_security(self.listen, has_keys=self.keys is not None, insecure=self.insecure)

    def options(self) -> list[str]:
        """The same settings as options of `comlad-server` and `comlad study`."""
        options = ["--listen", self.listen]
        if self.keys is not None:
            options += ["--keys", str(self.keys)]
        if self.insecure:
            options.append("--insecure")
        return options


def check_variants(experiments: Sequence[Experiment]) -> None:
    """Raise ConfigError if the experiments set or vary something that only a site controls."""
    if any(experiment.network is not None for experiment in experiments):
        message = "[network] cannot be combined with --listen, because real sites have real links"
        raise ConfigError(f"{message}; remove the table", key="network", code="conflict")

    values_by_key: dict[str, set[object]] = {
        "attack": {repr(experiment.attack) for experiment in experiments},
        "devices.byzantine": {experiment.devices.byzantine for experiment in experiments},
        "devices.command": {experiment.devices.command for experiment in experiments},
    }
    for key, values in values_by_key.items():
        if len(values) > 1:
            problem = f"the study varies {key}, but with --listen each site chooses its own program"
            fix = "vary [script], devices.tolerate or the server's settings instead"
            raise ConfigError(f"{problem}; {fix}", key=key, code="conflict")


def federation_warnings(experiment: Experiment) -> list[Notice]:
    """Warn if the runs of a study may be trained by different sets of devices.

    Warns:
        variants-may-lack-devices: Runs on a federation continue without absent devices, so the
            variants may train on different data.
            Fix: Set `devices.quorum` to the number of devices per round, and
            `devices.too_few = "wait"`.
    """
    devices = experiment.devices
    awaits_every_device = devices.quorum == devices.participants
    if awaits_every_device:
        return []

    notice = Notice(
        "variants-may-lack-devices",
        "a run continues without absent devices, so variants may be trained on different data; "
        "to prevent that, set devices.quorum to the number of devices, "
        'and devices.too_few = "wait"',
    )
    return [notice]
