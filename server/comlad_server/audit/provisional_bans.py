"""Provisional bans: drop a device at once, and confirm its mismatch while the others train.

A provisional ban excludes the device from all rounds, and starts the rollback. However, the device
keeps its connection and its certificate. The server repeats the failed audit during the following
rounds (see `confirmation.py`). If every repetition fails too, the ban becomes final. Otherwise, the
device is *acquitted*, and `Rollback` discards the rounds that have counted it as an attacker.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

from comlad.algorithms.coding import Coding
from comlad_server.audit.confirmation import Confirmation
from comlad_server.audit.evidence import Case
from comlad_server.training.hooks import Compute, HookState

_STATE_KEY = "mismatches"


@dataclass(frozen=True, eq=False)
class Mismatch:
    """A reply that has failed an audit.

    Attributes:
        case: The reply, with the inputs of its audit.
        scale: The gradient magnitude that set the audit's rounding tolerance.
        has_tolerance: False if the audit required the exact bytes.
        repetitions_left: The number of further failures that confirm the mismatch.
        is_inherited: True if an earlier server process made the audit.
    """

    case: Case
    scale: float
    has_tolerance: bool
    repetitions_left: int
    is_inherited: bool = False


class ConfirmationQueue:
    """The mismatches behind the provisional bans, which are confirmed from the oldest one on.

    Args:
        confirmation: Repeats the audits.
        saved: The auditor's state from a checkpoint. In a new run, it has no entry of this class.

    Attributes:
        pending: The undecided mismatches, by device id.
    """

    def __init__(self, confirmation: Confirmation, saved: HookState) -> None:
        self._confirmation = confirmation
        self.pending = {mismatch.case.device: mismatch for mismatch in _restored(saved)}
        self._decisions: dict[int, bool] = {}

    @property
    def repetitions_left(self) -> int:
        """The number of recomputations that would confirm all pending mismatches."""
        return sum(mismatch.repetitions_left for mismatch in self.pending.values())

    def add(
        self, case: Case, scale: float, *, has_tolerance: bool, is_inherited: bool = False
    ) -> None:
        self.pending[case.device] = Mismatch(
            case=case,
            scale=scale,
            has_tolerance=has_tolerance,
            repetitions_left=self._confirmation.repetitions,
            is_inherited=is_inherited,
        )

    def work(self, repetitions: int) -> Iterator[Compute]:
        """Repeat up to this many audits. An item raises RoundError if the server is faulty."""
        for _ in range(repetitions):
            if not self.pending:
                return
            oldest = next(iter(self.pending.values()))
            yield Compute(partial(self._repeat, oldest))

    def take_decisions(self) -> dict[int, bool]:
        """Map each device that was judged since the last call to True if its reply is wrong."""
        decisions = self._decisions
        self._decisions = {}
        return decisions

    def state(self, coding: Coding) -> HookState:
        """The entries for the auditor's state in a checkpoint."""
        entries = []
        arrays = {}
        for device, mismatch in self.pending.items():
            case_values, case_arrays = mismatch.case.split(coding)
            entry = {
                "device": device,
                "case": case_values,
                "scale": mismatch.scale,
                "has_tolerance": mismatch.has_tolerance,
                "repetitions_left": mismatch.repetitions_left,
            }
            entries.append(entry)
            for name, array in case_arrays.items():
                arrays[_array_prefix(device) + name] = array
        return HookState({_STATE_KEY: entries}, arrays)

    def _repeat(self, mismatch: Mismatch) -> None:
        device = mismatch.case.device
        is_wrong = self._confirmation.fails_again(
            mismatch.case,
            mismatch.scale,
            has_tolerance=mismatch.has_tolerance,
            is_inherited=mismatch.is_inherited,
        )
        repetitions_left = mismatch.repetitions_left - 1
        if is_wrong and repetitions_left:
            self.pending[device] = replace(mismatch, repetitions_left=repetitions_left)
        else:
            del self.pending[device]
            self._decisions[device] = is_wrong


def _restored(saved: HookState) -> Iterator[Mismatch]:
    for entry in saved.values.get(_STATE_KEY, ()):
        device = entry["device"]
        prefix = _array_prefix(device)
        case_arrays = {
            name.removeprefix(prefix): array
            for name, array in saved.arrays.items()
            if name.startswith(prefix)
        }
        yield Mismatch(
            case=Case.join(device, entry["case"], case_arrays),
            scale=entry["scale"],
            has_tolerance=entry["has_tolerance"],
            repetitions_left=entry["repetitions_left"],
            is_inherited=True,
        )


def _array_prefix(device: int) -> str:
    return f"{_STATE_KEY}/{device}/"
