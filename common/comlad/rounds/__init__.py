"""One training round as pure functions: no I/O, no clock and no global randomness.

    cohort = coordinator.open(state.round)
    plan = plan_round(method, state, cohort.participants)
    payloads, states = device_messages(group, plan.assignment_for(group.devices), states)
    replies = Replies(method, plan, coordinator)
    replies.accept(device, payload.value_bytes, payload.index_bytes)    # for each device
    state, outcome = close_round(state, replies, coordinator.close())

A round knows the stages of a `Method`, the `Coordinator` and hooks, but not the experiment. Results
are bit-identical regardless of the order in which replies arrive and of how devices are grouped
into processes.

Read `_plan.py` first, then `_device.py` and `_server.py`, which are the two halves of a round.
`_updates.py` contains the difference between synchronous and asynchronous rounds.
"""

from comlad.rounds._ahead import next_assignment, slots_ahead, train_ahead
from comlad.rounds._arithmetic import Arithmetic, ArithmeticProbe, array_digest, describe_build
from comlad.rounds._attacker import (
    AttackOptions,
    AttackTarget,
    default_target,
    device_group,
    is_omniscient,
    with_cache_view,
    with_recorded_updates,
)
from comlad.rounds._device import DeviceGroup, DeviceRound, Payloads, device_messages, run_devices
from comlad.rounds._devices import (
    Secrets,
    byzantine_devices,
    process_groups,
)
from comlad.rounds._hooks import (
    Announce,
    Compute,
    FetchStates,
    HookState,
    RoundHook,
    StateRequest,
    Work,
)
from comlad.rounds._plan import (
    Assignment,
    CachedUpdate,
    LastAccepted,
    Plans,
    RoundPlan,
    ServerState,
    UpdateCache,
    draw_tasks,
    plan_round,
)
from comlad.rounds._replies import Replies, read_buffers
from comlad.rounds._saved_plans import plan_from_arrays, plan_to_arrays
from comlad.rounds._server import Outcome, close_round
from comlad.rounds._states import (
    NO_STATE,
    DeviceState,
    DeviceStates,
    StateHistory,
    states_after_round,
)

__all__ = [
    "NO_STATE",
    "Announce",
    "Arithmetic",
    "ArithmeticProbe",
    "Assignment",
    "AttackOptions",
    "AttackTarget",
    "CachedUpdate",
    "Compute",
    "DeviceGroup",
    "DeviceRound",
    "DeviceState",
    "DeviceStates",
    "FetchStates",
    "HookState",
    "LastAccepted",
    "Outcome",
    "Payloads",
    "Plans",
    "Replies",
    "RoundHook",
    "RoundPlan",
    "Secrets",
    "ServerState",
    "StateHistory",
    "StateRequest",
    "UpdateCache",
    "Work",
    "array_digest",
    "byzantine_devices",
    "close_round",
    "default_target",
    "describe_build",
    "device_group",
    "device_messages",
    "draw_tasks",
    "is_omniscient",
    "next_assignment",
    "plan_from_arrays",
    "plan_round",
    "plan_to_arrays",
    "process_groups",
    "read_buffers",
    "run_devices",
    "slots_ahead",
    "states_after_round",
    "train_ahead",
    "with_cache_view",
    "with_recorded_updates",
]
