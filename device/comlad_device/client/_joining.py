"""Join a run: the device's side of the exchange of Welcome and Ready."""

import asyncio
import logging
from dataclasses import replace

from threadpoolctl import threadpool_limits

from comlad.config import format_ids
from comlad.errors import Notice, log_notice
from comlad.experiment import HeldOutEvaluator
from comlad.problems.datasets import columns_without_scales
from comlad.rounds import DeviceGroup, data_digests
from comlad.v1 import training_pb2 as pb
from comlad.wire import Welcome, encode_ready, with_scaled_problem
from comlad_device.client._attempt import Attempt
from comlad_device.client._joined_run import Admission
from comlad_device.connection.reconnect import Connector
from comlad_device.connection.round_decoder import RoundDecoder
from comlad_device.connection.rpc import TrainStream
from comlad_device.training.own_data import OwnData

logger = logging.getLogger(__name__)


async def join_run(
    attempt: Attempt, stream: TrainStream, connector: Connector, response: pb.TrainResponse
) -> Admission:
    """Read the Welcome, fetch the dataset, send Ready, and load the devices' saved states.

    Warns:
        devices-will-not-attack: `comlad-byzantine` runs devices that its experiment does not list
            as Byzantine, so they stay honest.
            Fix: Add them to `devices.byzantine` in the file passed as --experiment.
    """
    process = attempt.process
    await process.pending.discard()
    await process.ahead.take()
    signs = response.signs if response.HasField("signs") else None
    welcome, run = attempt.accept_welcome(response.welcome, signs)
    options = process.options  # a new run may have replaced them
    connector.admitted()  # --connect-timeout must not include a long download
    welcome.local.import_optimizer()
    threadpool_limits(1)  # again, because a plug-in may have loaded its own BLAS

    own_data = run.own_data(welcome)
    arrays = own_data.arrays
    if not arrays:
        arrays = await run.dataset.get(stream)

    group = run.group(welcome, arrays)
    await attempt.attach_script(welcome, group)

    claims = run.claims(welcome, arrays, group.method.local, attempt.script)
    claims = claims._replace(data_digests=await read_data_digests(welcome, group))
    await stream.write([encode_ready(claims)])
    ids = format_ids(welcome.devices)
    logger.info("joined as devices %s", ids, extra={"devices": list(welcome.devices)})
    if options.secrets is not None and not options.secrets.may_attack(welcome.devices):
        notice = Notice(
            "devices-will-not-attack",
            f"devices {ids} will not attack; add them to [devices] byzantine in --experiment",
            devices=tuple(welcome.devices),
        )
        log_notice(logger, notice)

    if columns_without_scales(welcome.problem):
        # The server answers the `Ready` message with the scales of these columns.
        welcome = with_scaled_problem(welcome, await stream.read(), options.code)
        group = run.adopt_scales(welcome)

    group = process.states.load(welcome, group, attempt.script_signature)
    if options.reports:
        group = _with_evaluator(group, welcome, own_data)

    dtype = group.method.local.objective.dtype
    decoder = RoundDecoder(
        replace(welcome, compressor=group.method.compressor),  # a mask may depend on the tensors
        dtype,
        copy=run.model,
        buffers=group.method.initial_buffers,
        buffer_copy=run.buffers,
    )
    return Admission(run=run, welcome=welcome, claims=claims, group=group, decoder=decoder)


async def read_data_digests(welcome: Welcome, group: DeviceGroup) -> tuple[int, ...]:
    """The digests for Ready. They are never cached, because the host's files may have changed."""
    if not welcome.digest_subsets:
        return ()
    objective = group.method.local.objective
    digests = await asyncio.to_thread(data_digests, objective, welcome.digest_subsets)
    return tuple(digests.get(subset, 0) for subset in welcome.digest_subsets)


def _with_evaluator(group: DeviceGroup, welcome: Welcome, own_data: OwnData) -> DeviceGroup:
    """Return a group whose devices evaluate the model on their held-out samples."""
    evaluator = HeldOutEvaluator(welcome.problem, own_data.held_out, welcome.evaluation_every)
    local = replace(group.method.local, evaluator=evaluator)
    return replace(group, method=replace(group.method, local=local))
