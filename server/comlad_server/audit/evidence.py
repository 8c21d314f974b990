"""The evidence for an audit: a device's raw reply, and the plan that it answers."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.coding import Coding
from comlad.algorithms.compression import Buffer
from comlad.problems import Arrays
from comlad.rounds.plan import Assignment, RoundPlan
from comlad_server.coordinator import Cohort


class SentReply(NamedTuple):
    """The bytes of a reply."""

    values: Buffer
    indices: bytes


@dataclass(eq=False)
class RawReplies:
    """The bytes of a round's replies, including the rejected ones."""

    plan: RoundPlan
    cohort: Cohort
    full_steps: int  # the number of local steps without a time budget
    _sent: dict[int, SentReply] = field(default_factory=dict)

    @property
    def sent(self) -> dict[int, SentReply]:
        """The replies of all devices that are not excluded."""
        excluded = self.cohort.excluded
        return {device: reply for device, reply in self._sent.items() if device not in excluded}

    def add(self, device: int, values: Buffer, indices: bytes) -> None:
        self._sent[device] = SentReply(values, indices)

    def case_of(self, device: int) -> Case:
        """The reply of a device, with its part of the plan."""
        plan = replace(self.plan, participants=self.cohort.participants)
        steps = self.cohort.steps.get(device, 0)
        assignment = plan.assignment_for([device]).with_steps([steps], self.full_steps)
        return Case(device, assignment, self._sent[device])


@dataclass(frozen=True, slots=True, eq=False)
class Case:
    """A reply to audit. Evidence and snapshots store it as JSON values and arrays."""

    device: int
    assignment: Assignment
    sent: SentReply

    def split(self, coding: Coding) -> tuple[dict[str, Any], dict[str, NDArray[Any]]]:
        """Serialize the case, except for `device`, as JSON values and named arrays."""
        assignment = self.assignment
        arrays = {
            "model": assignment.model,
            "sent/values": np.frombuffer(self.sent.values, np.uint8),
        }
        if self.sent.indices:
            arrays["sent/indices"] = np.frombuffer(self.sent.indices, np.uint8)

        values = {
            "model_round": assignment.round,
            "plan_id": assignment.plan_id,
            "task": int(assignment.tasks[0]),
            "subsets": assignment.task_subsets(coding)[0].tolist(),
            "mask_key": assignment.mask_key(0).hex(),
            "full_round": assignment.full_round,
            "discarded": assignment.discarded,
            "steps": len(assignment.steps[0]) if assignment.steps else assignment.steps,
        }
        return values, arrays

    @classmethod
    def join(cls, device: int, values: Mapping[str, Any], arrays: Arrays) -> Case:
        """The inverse of `split`."""
        assignment = Assignment(
            round=values["model_round"],
            plan_id=values["plan_id"],
            model=arrays["model"],
            permutation=None,
            tasks=np.array([values["task"]]),
            subsets=np.array([values["subsets"]]),
            common_mask_key=bytes.fromhex(values["mask_key"]),
            full_round=values["full_round"],
            discarded=values["discarded"],
            steps=[range(values["steps"])] if values["steps"] else None,
        )

        sent = SentReply(bytes(arrays["sent/values"]), bytes(arrays.get("sent/indices", b"")))
        return cls(device, assignment, sent)
