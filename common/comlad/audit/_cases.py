"""A reply to audit, and its form as JSON values and arrays in evidence and snapshots."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.audit._commitments import SentReply, state_digest
from comlad.coding import Coding
from comlad.engine import Assignment, LastAccepted
from comlad.estimators import StateVectors
from comlad.problems import Arrays

_STATES = ("known", "before", "after")


@dataclass(frozen=True, slots=True, eq=False)
class Case:
    device: int
    assignment: Assignment
    sent: SentReply
    known: StateVectors  # the server's copy of a part of the device's state before the round
    before: StateVectors | None = None  # the private state before the round, once it is uploaded
    after: StateVectors | None = None  # the private state after it, if that was needed

    def has_committed_states(self) -> bool:
        """Return True if the uploaded states match the digests in the reply."""
        pairs = (self.before, self.sent.before), (self.after, self.sent.after)
        return all(state is None or state_digest(state) == digest for state, digest in pairs)

    def split(self, coding: Coding) -> tuple[dict[str, Any], dict[str, NDArray[Any]]]:
        plan = self.assignment
        arrays = {"model": plan.model, **self.sent.to_arrays("sent")}
        states = {name: state for name in _STATES if (state := getattr(self, name)) is not None}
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

    @classmethod
    def join(cls, device: int, values: Mapping[str, Any], arrays: Arrays) -> "Case":
        """The inverse of `split`."""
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
        return cls(device, assignment, SentReply.from_arrays(arrays, "sent"), **states)
