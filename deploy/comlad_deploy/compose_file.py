"""`comlad compose`: generate the Docker Compose file for a server and N devices.

Each device is a separate service rather than a replica, so that it mounts only its own key and
state. The file works with both docker-compose 1.29 and `docker compose`.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from comlad.config.checks import require
from comlad.system.files import write_generated_file
from comlad_deploy.launch import DeviceLaunch
from comlad_deploy.templates import JINJA

_MAX_DEVICES = 1000  # roughly the number of containers that a Docker network supports


@dataclass(frozen=True, slots=True)
class AttackerServices:
    """The Byzantine devices of a Compose file that is generated for one checked experiment.

    Attributes:
        ids: Their device IDs. They are never restarted, which would hide a failing attack.
        image: Their image, or None for the comlad image.
        launches: The external devices by ID, if they run in `image`. That image may lack a shell,
            so it cannot run the start script that the service `setup` writes.
        directory: The working directory of the external devices.
        is_untrusted: Whether they run a program other than comlad's. Their memory is then limited.
    """

    ids: Sequence[int]
    image: str | None = None
    launches: Mapping[int, DeviceLaunch] = field(default_factory=dict)
    directory: str | None = None
    is_untrusted: bool = False


def write_compose(devices: int, out: Path | None) -> None:
    """Write the Compose file to `out`, or print it if `out` is None."""
    if out is None:
        print(compose_file(devices), end="")
    else:
        write_generated_file(out, compose_file(devices))


def compose_file(
    count: int,
    attackers: AttackerServices | None = None,
) -> str:
    """Render the text of compose.yaml.

    Args:
        count: The number of devices.
        attackers: The Byzantine devices, or None for a file that suits any choice of them.

    Raises:
        ConfigError: The number of devices is out of range.
    """
    require(1 <= count <= _MAX_DEVICES, "--devices", count, f"must be from 1 to {_MAX_DEVICES}")
    template = JINJA.get_template("compose.yaml")
    return template.render(
        count=count,
        is_checked=attackers is not None,
        attackers=attackers or AttackerServices(ids=()),
        literal=_literal,
    )


def _literal(value: str | Sequence[str]) -> str:
    """Write a value as YAML in which Compose does not substitute variables."""
    return json.dumps(value, ensure_ascii=False).replace("$", "$$")
