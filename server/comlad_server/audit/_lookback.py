"""Lookback: catch a device that forged its private state in a round without an audit.

A device can forge its private state once, for example its momentum. Every later reply is then
harmful, but passes its audit because it follows from the forged state. The server therefore
recomputes all of a suspicious device's replies from the rollback history. Unlike an ordinary audit,
this does not require the device to upload its state.

A device is suspicious if its reply is far from the aggregate. It is also suspicious if an audit
suspended it in the previous round; otherwise, it could escape by withholding its state.
A later lookback continues where the previous one ended. A device is banned only if a recomputed
reply differs, and two more searches from the first round confirm that.
"""

import logging
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from statistics import median

from comlad.errors import Notice, log_notice
from comlad.rounds import Arithmetic, ServerState, describe_build
from comlad.version import __version__
from comlad_server.audit._auditor import Auditor
from comlad_server.audit._comparison import has_same_arithmetic
from comlad_server.audit._history import HistorySearch
from comlad_server.audit._rollback import Rollback
from comlad_server.rounds import HookFacts, HookState, RoundHook

logger = logging.getLogger(__name__)

# A build is a description of the numerical software; see `describe_build`. After an upgrade, the
# checkpoints contain this value instead. It differs from every real build, so lookbacks stay off.
_MIXED_BUILDS = "mixed"


class Lookback(RoundHook):
    """Adds the recomputation of earlier replies to the audits of a round.

    Only exact bytes can be compared, so devices with different floating-point results are exempt.

    Args:
        auditor: The run's auditor. It must precede this hook in the list of hooks.
        rollback: The hook that keeps the history.
        saved: This hook's state from a checkpoint; None for a new run.
    """

    name = "lookback"

    def __init__(self, auditor: Auditor, rollback: Rollback, saved: HookState | None) -> None:
        self._auditor = auditor
        self._rollback = rollback
        build = describe_build()
        # After an upgrade, the server could not reproduce the earlier replies of honest devices.
        earlier = {"build": build, "version": __version__} if saved is None else saved.values
        rounds_alike = has_same_arithmetic(
            auditor.method, Arithmetic(build=earlier["build"]), build
        )
        self._is_enabled = rounds_alike and earlier["version"] == __version__
        self._build = build if self._is_enabled else _MIXED_BUILDS

        if not self._is_enabled:
            log_notice(logger, describe_disabled_lookback())

    def closing(self) -> bool:
        """Return True if distances are needed to find outliers."""
        return self._is_enabled

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        """Add a lookback for each suspicious device to the auditor's audit of this round.

        Args:
            state: Unused.
            distances: The Euclidean distance of each update from the aggregate, by device id.
        """
        if self._rollback.has_just_searched:
            distances = {}  # a rollback may have discarded this round's updates
        if not self._is_enabled:
            return

        auditor = self._auditor
        suspects: set[int] = set()
        if distances:
            outlier_factor = auditor.settings.lookback
            limit = outlier_factor * median(distances.values())
            # Not `>=`, because a NaN distance is suspicious too.
            suspects = {device for device, distance in distances.items() if not distance < limit}

        closed_round = auditor.audit.plan.round
        for finding in auditor.sanctions.findings:
            if finding.round == closed_round - 1 and not finding.is_ban:
                suspects.add(finding.device)

        for device in suspects - auditor.heterogeneous_ids:
            auditor.audit.lookbacks[device] = partial(self._look_back, device)

    def add_facts(self, facts: HookFacts) -> HookFacts:
        return replace(facts, has_disabled_lookback=not self._is_enabled)

    def state(self) -> HookState:
        return HookState({"build": self._build, "version": __version__}, {})

    def _look_back(self, device: int) -> int | None:
        """Return the first round in which a device's reply was wrong; None if all were correct."""
        steps = self._rollback.history.search_new_replies([device])
        try:
            while True:
                next(steps)
        except StopIteration as end:
            search: HistorySearch = end.value
        return None if search.wrong is None else search.wrong.round


def describe_disabled_lookback() -> Notice:
    """The log's warning that a resumed run has no lookbacks, which the summary repeats.

    Warns:
        audit-lookback-off: The run has resumed with different software, so the server cannot
            reproduce earlier updates, and audits cannot detect a forged device state.
            Fix: Start a new run with `start_from` set to this run's directory.
    """
    return Notice(
        "audit-lookback-off",
        "audits can no longer detect a forged device state, because the run has resumed "
        "with a different version of comlad or of its numerical libraries; for full "
        "protection, start a new run with start_from set to this run's directory",
    )
