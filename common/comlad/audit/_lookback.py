"""Lookback: catch a device that forged its private state in a round without an audit.

A device can forge its private state once, for example its momentum. Every later reply is then
harmful, but passes its audit because it follows from the forged state. The server therefore
recomputes all of a suspicious device's replies from the rollback history, which needs no upload.

A device is suspicious if its reply is far from the aggregate, or if the previous round found a
fault without banning it: a device must not escape by withholding its state. A device is banned only
if a recomputed reply differs. A later lookback continues where the previous one ended.
"""

from collections.abc import Mapping
from functools import partial
from statistics import median

from comlad.audit._auditor import Auditor
from comlad.audit._comparison import has_same_arithmetic
from comlad.audit._rollback import HonestStates, Rollback
from comlad.rounds import Arithmetic, HookState, RoundHook, ServerState, describe_build

# Saved instead of the server's build after an upgrade. It equals no build, so lookbacks stay off.
_MIXED_BUILDS = "mixed"


class Lookback(RoundHook):
    """Adds the recomputation of earlier replies to the audits of a round.

    Only exact bytes can be compared, so devices with different floating-point results are exempt.

    Args:
        auditor: The run's auditor. It must precede this hook in the list of hooks.
        rollback: The hook that keeps the history.
        saved: The result of `state` in a checkpoint; None for a new run.
    """

    name = "lookback"

    def __init__(self, auditor: Auditor, rollback: Rollback, saved: HookState | None) -> None:
        self._auditor = auditor
        self._rollback = rollback
        build = describe_build()
        # After an upgrade, the server could not reproduce the earlier replies of honest devices.
        earlier = Arithmetic(build=saved.values["build"] if saved else build)
        self._is_enabled = has_same_arithmetic(auditor.method, earlier, build)
        self._build = build if self._is_enabled else _MIXED_BUILDS
        # Maps a device id to the history position at which its next lookback starts, together
        # with the states that an honest device can have at that position.
        self._verified: dict[int, tuple[int, HonestStates]] = {}

    def closing(self) -> bool:
        """Return True if distances are needed to find outliers."""
        return self._is_enabled

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        """Add a lookback for each suspicious device to the auditor's audit of this round."""
        may_have_rolled_back = self._rollback.last_search is not None
        if may_have_rolled_back:  # the history may be shorter, and this round discarded
            self._verified = {}
            distances = {}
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
        for finding in auditor.findings:
            is_ban = finding.is_ban
            if finding.round == closed_round - 1 and not is_ban:
                suspects.add(finding.device)

        for device in suspects - auditor.heterogeneous_ids:
            auditor.audit.lookbacks[device] = partial(self._first_wrong, device)

    def state(self) -> HookState:
        return HookState({"build": self._build}, {})

    def _first_wrong(self, device: int) -> int | None:
        """The first round in which a device's reply differs from that of an honest device."""
        start, honest_states = self._verified.get(device, (0, {}))
        states = {device: honest_states}
        for reply in self._rollback.recompute(states, start, allows_recovery=True):
            if reply.is_wrong:
                return reply.round
        self._verified[device] = len(self._rollback.history), states[device]
        return None
