"""Decide what the exit of a device's container means for `make cluster-demo`."""

from comlad.config.fields import read_fields
from comlad.config.saved import read_saved_tables
from comlad.errors import ComladError
from comlad.rounds.device_settings import Devices
from comlad.rounds.roles import process_groups
from comlad_cli.compose.volumes import Variables, Volumes
from comlad_deploy.copies import Copies
from comlad_server.records.reader import read_summary
from comlad_server.storage.audit_files import read_findings

_SIGNAL_STATUSES = ("130", "137", "143")  # after docker stop or docker kill
_ATTACK_FIX = (
    'correct its program; a filter needs attack.kind = "filter", or LABEL comlad.attack=filter in '
    "ATTACKER_IMAGE"
)


def keep_output(volumes: Volumes, _variables: Variables) -> None:
    """Reduce the mirror of a device that has exited to the files that its script has written."""
    Copies(volumes.root / "state/work").keep_only_output()


def explain_exit(volumes: Volumes, _variables: Variables, device_id: str, status: str) -> None:
    """Print a line about a device that has exited, if the run's result still decides the demo.

    An exit at the end of the run needs no line.

    Args:
        status: The exit status, or "out-of-memory".

    Raises:
        ComladError: The run cannot start, or it would wrongly appear to withstand an attack.
    """
    device = int(device_id)
    tables = read_saved_tables(volumes.plan)
    devices = read_fields(Devices, tables["devices"])
    summary = read_summary(volumes.results)
    if status == "0" and (summary is not None or not devices.is_member(device)):
        return

    if status in _SIGNAL_STATUSES:
        print(f"device {device} was stopped")  # the server reports whether the run needs it
        return

    rounds_file = volumes.results / "rounds.jsonl"
    has_started = rounds_file.exists() and rounds_file.stat().st_size > 0
    has_ended_early = summary is not None and summary.stopped is not None
    findings = read_findings(volumes.results)
    was_excluded = any(finding.is_ban and finding.device == device for finding in findings)

    _, attackers = process_groups(devices, tables["seed"], 1)
    is_attacker = (device,) in attackers
    is_external = is_attacker and "kind" not in tables["attack"]
    has_completed = is_external and summary is not None and summary.were_connected_at_end([device])
    is_harmless = has_ended_early or was_excluded or has_completed
    has_left = status == "0" and has_started  # as under comlad run, an attacker may do so

    ending = f"device {device} exited with status {status}"
    if status == "out-of-memory":
        ending = f"device {device} ran out of memory (see DEVICE_MEMORY)"
    if is_attacker and not has_left and not is_harmless:
        raise ComladError(f"the attack has failed: Byzantine {ending}; {_ATTACK_FIX}")
    if not has_started and not is_harmless:
        raise ComladError(f"{ending} before the run started")
    print(ending)
