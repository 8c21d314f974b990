"""The warning about devices that have continued without their saved state."""

from comlad.errors import Notice
from comlad_server.records import duplicated_devices, name_devices
from comlad_server.session import SessionResult
from comlad_server.setup import PreparedRun


def lost_state_warnings(run: PreparedRun, result: SessionResult) -> list[Notice]:
    """Warn if any devices have lost a state that the server cannot restore.

    Only a device itself can report such a loss. Even an attacker's loss changes the results.

    Warns:
        run-has-lost-state: A device has continued without its saved state, so the results may
            differ from those of an uninterrupted run.
            Fix: Restart a device with the same `--state` directory, and a script with the same
            `state=` and `keep_local`.
    """
    lost = result.summary.lost_states
    devices = result.facts.devices
    has_scripts = run.method.state.has_script
    if not lost:
        return []
    text = (
        f"{name_devices(lost, devices)} continued without the saved state, so the results may "
        "differ from those of an uninterrupted run"
    )
    explained = set(lost).intersection(duplicated_devices(result.engine.joined))
    if explained:
        text += f"; two processes with separate states ran {name_devices(explained, devices)}"
        if has_scripts:
            text += ", so neither has a complete never_undo=, such as the privacy spending"
    if len(explained) < len(lost):
        text += f"; {_state_advice(has_scripts=has_scripts)}"
    return [Notice("run-has-lost-state", text, devices=tuple(sorted(lost)))]


def _state_advice(*, has_scripts: bool) -> str:
    text = "restart a device with the same --state directory"
    if has_scripts:
        text += (
            ", and a script with the same state= and keep_local. If the directory itself was lost, "
            "so was any never_undo=, and a script may have repeated its noise or undercounted its "
            "privacy spending"
        )
    return text
