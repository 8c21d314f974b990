"""Convert a reply that may be audited to JSON values and arrays, for evidence and snapshots."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.audit._commitments import SentReply
from comlad.audit._verifier import Case
from comlad.coding import Coding
from comlad.engine import Assignment, LastAccepted

_Arrays = Mapping[str, NDArray[Any]]
_STATES = ("known", "before", "after")


def split_case(case: Case, coding: Coding) -> tuple[dict[str, Any], dict[str, NDArray[Any]]]:
    """The JSON values and the arrays of a case."""
    plan = case.assignment
    arrays = {"model": plan.model, **reply_arrays("sent", case.sent)}
    states = {name: state for name in _STATES if (state := getattr(case, name)) is not None}
    for name, state in states.items():
        # Stored by index: the device chose the names, which may be invalid in a zip file.
        arrays |= {f"{name}/{i}": vector for i, vector in enumerate(state.values())}
    values = {
        "model_round": plan.round,
        "plan_id": plan.plan_id,
        "task": int(plan.tasks[0]),
        "subsets": plan.task_subsets(coding)[0].tolist(),
        "mask_key": plan.mask_key(0).hex(),
        "full_round": plan.full_round,
        "last_accepted": plan.last_accepted,
        "steps": plan.steps and len(plan.steps[0]),
        "states": {name: list(state) for name, state in states.items()},
    }
    return values, arrays


def join_case(device: int, values: Mapping[str, Any], arrays: _Arrays) -> Case:
    """The inverse of `split_case`."""
    accepted = values["last_accepted"]
    assignment = Assignment(
        round=values["model_round"],
        plan_id=values["plan_id"],
        model=arrays["model"],
        permutation=None,
        tasks=np.array([values["task"]]),
        subsets=np.array([values["subsets"]]),
        common_mask_key=bytes.fromhex(values["mask_key"]),
        full_round=values["full_round"],
        last_accepted=accepted and (LastAccepted(*accepted[0]),),
        steps=[range(values["steps"])] if values.get("steps") else None,
    )
    states = {
        name: {key: arrays[f"{name}/{i}"] for i, key in enumerate(keys)}
        for name, keys in values["states"].items()
    }
    return Case(device, assignment, reply_from_arrays(arrays, "sent"), **states)


def reply_arrays(prefix: str, sent: SentReply) -> dict[str, NDArray[Any]]:
    """The bytes of a reply as arrays, whose names start with `prefix`."""
    parts = {name: data for name, data in sent._asdict().items() if data or name == "values"}
    return {f"{prefix}/{name}": np.frombuffer(data, np.uint8) for name, data in parts.items()}


def reply_from_arrays(arrays: _Arrays, prefix: str) -> SentReply:
    """The inverse of `reply_arrays`."""
    return SentReply(*(bytes(arrays.get(f"{prefix}/{name}", b"")) for name in SentReply._fields))
