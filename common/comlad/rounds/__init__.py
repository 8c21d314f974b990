"""The server side of a round as pure functions: from a plan to the next model.

    plan = plan_round(prepared, state)
    assignment = plan.assignment_for(devices)       # sent to the process of these devices
    replies = Replies(prepared, plan)
    replies.accept(device, values, indices)         # the bytes of each reply
    state, outcome = close_round(state, replies)

The result is bit-identical for the same inputs, in whichever order replies arrive.
"""

from comlad.rounds._close import Outcome, close_round
from comlad.rounds._downlink import MAX_UPDATES, SentModel, add_change, model_checksum
from comlad.rounds._plan import (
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
from comlad.rounds._quorum import ReplyCount, largest_workable, quorum_shortfall
from comlad.rounds._replies import Replies
from comlad.rounds._weights import first_samples, weight_shortfall

__all__ = [
    "MASK_KEY_BYTES",
    "MAX_UPDATES",
    "Assignment",
    "LastAccepted",
    "Outcome",
    "Replies",
    "ReplyCount",
    "RoundPlan",
    "SentModel",
    "ServerState",
    "add_change",
    "close_round",
    "compressors_for",
    "draw_tasks",
    "first_samples",
    "initial_state",
    "largest_workable",
    "model_checksum",
    "plan_round",
    "quorum_shortfall",
    "split_keys",
    "weight_shortfall",
]
