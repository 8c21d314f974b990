"""`comlad compose`: generate the Docker Compose file for a server and N devices.

Each device is a separate service rather than a replica, so that it mounts only its own key, state
and data. The file works with both docker-compose 1.29 and `docker compose`.
"""

from pathlib import Path

from comlad.config import require
from comlad.files import write_generated_file
from comlad_deploy.templates import Values, render

_MAX_DEVICES = 1000  # roughly the number of containers that a Docker network supports


def write_compose(devices: int, own_data: bool, out: Path | None) -> None:
    if out is None:
        print(compose_file(devices, own_data), end="")
    else:
        write_generated_file(out, compose_file(devices, own_data))


def compose_file(count: int, own_data: bool = False) -> str:
    """Render compose.yaml for `count` devices; `own_data` gives each one a private data volume."""
    require(1 <= count <= _MAX_DEVICES, "--devices", count, f"must be from 1 to {_MAX_DEVICES}")
    devices = [str(device) for device in range(count)]
    values: Values = {
        "count": str(count),
        "options": f"--devices {count}" + " --own-data" * own_data,
        "device": devices,
        "data_owner": ["server", *(f"device-{device}" for device in devices)] if own_data else [],
        "if_data": [""] if own_data else [],
    }
    values["data_notes"] = [render("compose/data-notes.yaml", values)] if own_data else []
    values["data_service"] = [render("compose/data-service.yaml", values)] if own_data else []
    services = [render("compose/device-service.yaml", values | {"device": i}) for i in devices]
    return render("compose/compose.yaml", values | {"device_services": services}) + "\n"
