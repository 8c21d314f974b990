"""The warning about devices that have continued without their saved state."""

from comlad.errors import Notice
from comlad_server.records.device_review import name_devices
from comlad_server.training.progress.result import SessionResult


def lost_state_warnings(result: SessionResult) -> list[Notice]:
    """Warn if any devices have lost a state that the server cannot restore.

    Only a device itself can report such a loss. Even an attacker's loss changes the results.

    Warns:
        run-has-lost-state: A device has continued without its saved state, so the results may
            differ from those of an uninterrupted run.
            Fix: Restart a device with the same `--state` directory, and a script with the same
            `state=` and `keep_local`.
    """
    lost = result.summary.lost_states
    if not lost:
        return []
    text = (
        f"{name_devices(lost, result.verdict_inputs.devices)} continued without the saved state, "
        "so the results may differ from those of an uninterrupted run, and a script's "
        "never_undo=, such as its privacy spending, may be incomplete; run each device in one "
        "process, and restart it with the same --state directory, state= and keep_local"
    )
    return [Notice("run-has-lost-state", text, devices=tuple(sorted(lost)))]
