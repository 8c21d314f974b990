"""The server side of a round as pure functions: from a plan to the next model.

    plan = plan_round(prepared, state)
    assignment = plan.assignment_for(devices)       # sent to the process of these devices
    replies = Replies(prepared, plan)
    replies.accept(device, values, indices)         # the bytes of each reply
    state, outcome = close_round(state, replies)

The result is bit-identical for the same inputs, in whichever order replies arrive.
"""

from comlad.engine._arithmetic import Arithmetic, ArithmeticProbe, array_digest, describe_build
from comlad.engine._device import device_gradient, device_messages
from comlad.engine._downlink import MAX_UPDATES, SentModel, add_change, model_checksum
from comlad.engine._group import DeviceGroup, Secrets, honest_group, local_group
from comlad.engine._plan import (
    MASK_KEY_BYTES,
    Assignment,
    LastAccepted,
    RoundPlan,
    ServerState,
    compressors_for,
    draw_tasks,
    initial_state,
    plan_round,
    split_keys,
)
from comlad.engine._quorum import ReplyCount, largest_workable, quorum_shortfall
from comlad.engine._replies import Replies
from comlad.engine._server import Outcome, close_round
from comlad.engine._states import (
    NO_STATE,
    DeviceState,
    DeviceStates,
    StateHistory,
    recover_states,
    states_after_round,
)
from comlad.engine._weights import first_samples, weight_shortfall

__all__ = [
    "MASK_KEY_BYTES",
    "MAX_UPDATES",
    "NO_STATE",
    "Arithmetic",
    "ArithmeticProbe",
    "Assignment",
    "DeviceGroup",
    "DeviceState",
    "DeviceStates",
    "LastAccepted",
    "Outcome",
    "Replies",
    "ReplyCount",
    "RoundPlan",
    "Secrets",
    "SentModel",
    "ServerState",
    "StateHistory",
    "add_change",
    "array_digest",
    "close_round",
    "compressors_for",
    "describe_build",
    "device_gradient",
    "device_messages",
    "draw_tasks",
    "first_samples",
    "honest_group",
    "initial_state",
    "largest_workable",
    "local_group",
    "model_checksum",
    "plan_round",
    "quorum_shortfall",
    "recover_states",
    "split_keys",
    "states_after_round",
    "weight_shortfall",
]
