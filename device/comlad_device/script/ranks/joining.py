"""Bring the ranks together in `comlad.join`, and check that they form one device."""

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch.distributed as dist

from comlad.errors import ConfigError
from comlad_device.script._communicator import Communicator
from comlad_device.script.channel import INVITATION
from comlad_device.script.ranks.communicator import RankCommunicator
from comlad_device.script.ranks.group import RankGroup
from comlad_device.script.ranks.roll_call import default_store, roll_call


class _Identity(NamedTuple):
    """The device as which a rank wants to join; each field is None if it is not set."""

    device: str | None
    keys: str | None
    invitation: str | None


def join_ranks(options: Mapping[str, Any]) -> Communicator:
    """Wait for all ranks, and return this rank's communicator.

    Processes that have no process group and ask for different IDs are separate devices. They
    only share a launcher.

    Raises:
        ConfigError: The ranks ask for different devices, or rank 0 cannot use the comlad-device
            that has started another rank.
        ComladError: A rank does not call `comlad.join`.
    """
    ranks = roll_call(default_store(), "comlad.join")
    group = RankGroup(ranks)
    identity = _Identity(
        device=options["device"] or os.environ.get("COMLAD_DEVICE"),
        keys=options["keys"] or os.environ.get("COMLAD_KEYS"),
        invitation=os.environ.get(INVITATION),
    )
    identities = group.exchange("join", identity)
    has_process_group = any(group.exchange("join", dist.is_initialized()))
    if not has_process_group and _are_separate_devices(identities):
        return Communicator()

    _check_one_device(identities)
    return RankCommunicator(ranks, group)


def _are_separate_devices(identities: Sequence[_Identity]) -> bool:
    # A process that names no ID takes it from its keys, so other users of these keys are its ranks.
    keys = [identity.keys for identity in identities]
    if any(each.device is None and keys.count(each.keys) > 1 for each in identities):
        return False

    devices = {(identity.device, identity.keys) for identity in identities} - {(None, None)}
    invitations = [identity.invitation for identity in identities if identity.invitation]
    return len(devices) == len(identities) and len(set(invitations)) == len(invitations)


def _check_one_device(identities: Sequence[_Identity]) -> None:
    leader = identities[0]
    for rank, identity in enumerate(identities):
        if identity.invitation not in (None, leader.invitation):
            problem = f"comlad-device has started rank {rank}, but must run only beside rank 0"
            fix = "start the other nodes with torchrun alone, and fix their order with --node-rank"
            raise ConfigError(f"{problem}; {fix}", code="conflict")
        if identity.device not in (None, leader.device):
            problem = f"rank {rank} joins as device {identity.device}, but rank 0 does not"
            fix = "all ranks of a job form one device, so pass the same ID (not a GPU) on each"
            raise ConfigError(f"{problem}; {fix}", key="device", code="mismatch")
