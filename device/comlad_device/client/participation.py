"""Take part in one run, or with --keep-running in one run after another.

With --keep-running, these rules apply:

- A script is started only once a server has admitted the device to a run that needs one.
- A finished run is not joined again, unless it is resumed with more rounds.
- An attacker reads its experiment file and its plug-in again for each new run.
- No failure ends the process, because the server's operator may fix its cause. The exception is
  --connect-timeout. A termination signal ends it for good, once its script has exited.
"""

import asyncio
import logging
import random
from contextlib import suppress
from time import monotonic
from typing import Any

from comlad.errors import AttackError, ConfigError, describe_exception
from comlad_device.client.client import Client
from comlad_device.connection.reconnect import NoServerError, ServerRefusedError
from comlad_device.launcher.launcher import ScriptLauncher
from comlad_device.launcher.process import RunReplacedError, ScriptError
from comlad_device.launcher.signals import DELIVERY_S

logger = logging.getLogger(__name__)

# The pause before asking a finished server again. Jitter multiplies it by 1 to 2.
_POLL_S = 1.0
# The pause after a failure. It doubles with each failure in a row.
_FIRST_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 60.0
_STABLE_S = 600.0  # an attempt that lasts this long resets the pause


async def join_one_run(client: Client, scripts: ScriptLauncher) -> None:
    """Take part in a run, and wait for the script to exit; raises the errors of `Client.run`."""
    rounds = await _train(client, scripts)
    await _complete(client, scripts, rounds)


async def keep_running(client: Client, scripts: ScriptLauncher) -> None:
    """Take part in every run at the client's address.

    Raises:
        NoServerError: The server was unreachable for the client's `connect_timeout_s`.
        ScriptError: A signal has closed `scripts`.
    """
    logger.info("waiting for a run at %s", client.process.options.server)
    pause_s = 0.0
    while not scripts.is_closed:
        started = monotonic()
        earlier_run = client.process.run_id
        try:
            await _join_next_run(client, scripts)
        except Exception as error:
            timeout_s = client.process.options.connect_timeout_s
            has_timed_out = isinstance(error, NoServerError) and bool(timeout_s)
            if has_timed_out or scripts.is_closed:
                raise
            if client.process.run_id != earlier_run or monotonic() - started >= _STABLE_S:
                pause_s = 0.0
            pause_s = min(max(2 * pause_s, _FIRST_PAUSE_S), _LONGEST_PAUSE_S)
            await _recover(client, scripts, error, pause_s)
        else:
            pause_s = 0.0
            await asyncio.sleep(_POLL_S * random.uniform(1, 2))
        client.begin_next_attempt()
    raise ScriptError("the device is stopping")


def describe_failure(error: Exception, server: str) -> str:
    """Explain in one line why a device could not take part in a run."""
    if isinstance(error, ServerRefusedError):
        return f"cannot join the server at {server}: {error}"
    if isinstance(error, AttackError | ConfigError | NoServerError | ScriptError):
        return str(error)
    return describe_exception(error)  # for example, a bug in a plug-in


async def _join_next_run(client: Client, scripts: ScriptLauncher) -> None:
    """Take part in the server's run, unless it is already over."""
    try:
        rounds = await _train(client, scripts)
        if client.has_joined:
            await _complete(client, scripts, rounds)
            logger.info("waiting for the next run at %s", client.process.options.server)
    finally:
        client.process.close_attack()


async def _train(client: Client, scripts: ScriptLauncher) -> int:
    """Run the client; raise ScriptError as soon as its script leaves the run."""
    failure = asyncio.wrap_future(scripts.failure)
    work = asyncio.create_task(client.run())
    try:
        endings: list[asyncio.Future[Any]] = [work, failure]
        await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)
        if failure.done():
            with suppress(TimeoutError):
                await asyncio.wait_for(client.deliver_last_reply(), DELIVERY_S)
            raise ScriptError(failure.result())
        return work.result()
    finally:
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)


async def _complete(client: Client, scripts: ScriptLauncher, rounds: int) -> None:
    logger.info("the run is over after %d rounds", rounds, extra={"rounds": rounds})
    await asyncio.to_thread(scripts.wait, is_attacker=client.process.options.is_fixed_attacker)
    client.check_saved()


async def _recover(
    client: Client, scripts: ScriptLauncher, error: Exception, pause_s: float
) -> None:
    """Log a failure, end the script, and pause before the next attempt."""
    logger.debug("failed", exc_info=error)
    reason = describe_failure(error, client.process.options.server)
    if isinstance(error, RunReplacedError):
        logger.info("the server has started a different run; replacing the script")
    else:
        logger.error("%s; trying again in %g s", reason, pause_s, extra={"reason": reason})
    await asyncio.to_thread(scripts.stop, reason)
    await asyncio.sleep(pause_s)
