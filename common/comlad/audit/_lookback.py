"""Lookback: catch a device that forged its private state in a round without an audit.

After one forged momentum, every later reply is harmful, but passes its audit because it follows
from that state. A reply that is far from the aggregate therefore makes the server recompute all of
the device's replies from the rollback history. So does a state that was withheld in the previous
round, because a device could otherwise trade a failed audit for a warning. Suspicion alone never
accuses a device. A later lookback continues where the previous one ended.
"""

from collections.abc import Mapping
from functools import partial
from statistics import median

from comlad.audit._auditor import Auditor
from comlad.audit._comparison import rounds_alike
from comlad.audit._rollback import HonestStates, Rollback
from comlad.rounds import Arithmetic, HookState, RoundHook, ServerState, describe_build


class Lookback(RoundHook):
    """Adds the recomputation of earlier replies to the audit of a round. It must follow `auditor`.

    Only exact bytes can be compared, so devices that round differently are exempt.
    """

    name = "lookback"

    def __init__(self, auditor: Auditor, rollback: Rollback, saved: HookState | None) -> None:
        self._auditor = auditor
        self._rollback = rollback
        build = describe_build()
        # After an upgrade, the server could not reproduce the earlier replies of honest devices.
        earlier_build = saved.values["build"] if saved else build
        earlier = Arithmetic(build=earlier_build)
        self._is_enabled = rounds_alike(auditor.method, earlier, build, is_match=False)
        self._build = build if self._is_enabled else "mixed"
        # By device id, the history position where its next lookback starts, and its states there.
        self._verified: dict[int, tuple[int, HonestStates]] = {}

    def closing(self) -> bool:
        return self._is_enabled

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        if self._rollback.last is not None:  # the search may have truncated the history
            self._verified = {}
            distances = {}
        if not self._is_enabled:
            return

        auditor = self._auditor
        suspects: set[int] = set()
        if distances:
            limit = auditor.settings.lookback * median(distances.values())
            # Not `>=`, because a NaN distance is suspicious too.
            suspects = {device for device, distance in distances.items() if not distance < limit}

        previous_round = state.round - 2  # `state.round` follows the round that has just closed
        for finding in auditor.findings:
            if finding.round == previous_round and not finding.out:
                suspects.add(finding.device)

        for device in suspects - auditor.heterogeneous:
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
