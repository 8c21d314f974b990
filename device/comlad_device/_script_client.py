"""Run a device whose updates come from a training script."""

import argparse
import asyncio
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from comlad.attacks import Attack
from comlad.engine import DeviceGroup
from comlad.errors import ConfigError
from comlad.method import ScriptUpdate
from comlad_device.script import ScriptError, ScriptProcess

if TYPE_CHECKING:
    from comlad.wire import Welcome


def start_script(options: argparse.Namespace) -> ScriptProcess | None:
    """Start the command after --, or open a channel to the script that started this process."""
    if not (options.command or options.for_parent):
        return None
    variables = {"COMLAD_DEVICE": options.device} if options.device else {}
    return ScriptProcess(options.command, variables)


async def until_script_fails(script: ScriptProcess, work: Coroutine[Any, Any, int]) -> int:
    """Await `work`, but raise ScriptError as soon as the script leaves the run."""
    task, failure = asyncio.create_task(work), asyncio.wrap_future(script.failure)
    try:
        events: list[asyncio.Future[Any]] = [task, failure]
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        if failure.done():
            raise ScriptError(failure.result())
        return task.result()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def attach_script(
    script: ScriptProcess | None, welcome: "Welcome", group: DeviceGroup, attack: Attack | None
) -> None:
    """Let the script check the server's model, and make it compute the device's updates.

    Raises:
        ConfigError: Only one of the experiment and this process expects a script, or the attack
            does not work with scripts.
        ScriptError: The script's model does not match.
    """
    stage = group.method.local
    if not isinstance(stage, ScriptUpdate):
        if script is not None:
            message = 'a training script can only join a run with [problem] kind = "external"'
            raise ConfigError(message, key="problem.kind", code="conflict")
        return
    if script is None or len(group.devices) > 1:
        message = (
            "each device of this run needs its own training script; pass one --device, and append "
            "the script's command, as in: -- python train.py"
        )
        raise ConfigError(message, key="--device", code="missing")
    welcome.check_compatibility(attack)
    (device,), (key,) = group.devices, group.keys
    await asyncio.to_thread(script.welcome, stage, device, key, welcome.rounds)
    stage.scripts[device] = script
