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
from comlad.audit._rollback import Rollback, reply_digest
from comlad.audit._tolerance import rounds_alike
from comlad.engine import (
    Arithmetic,
    DeviceGroup,
    HookState,
    RoundHook,
    ServerState,
    describe_build,
    run_devices,
)
from comlad.estimators import StateVectors
from comlad.rng import device_key


class Lookback(RoundHook):
    """Adds the recomputation of earlier replies to the audit of a round. It must follow `auditor`.

    Only exact bytes can be compared, so devices that round differently are exempt.
    """

    name = "lookback"

    def __init__(self, auditor: Auditor, rollback: Rollback, saved: HookState | None) -> None:
        self._auditor, self._rollback, self._method = auditor, rollback, auditor.method
        build = describe_build()
        # After an upgrade, the server could not reproduce the earlier replies of honest devices.
        earlier = Arithmetic(build=saved.values["build"] if saved else build)
        self._is_enabled = rounds_alike(self._method, earlier, build, is_match=False)
        self._build = build if self._is_enabled else "mixed"
        # By device id: the next entry of the history, and the states that it may start from. They
        # are keyed by `LastAccepted.next_round`, because a skipped round discards the new state.
        self._verified: dict[int, tuple[int, dict[int, list[StateVectors]]]] = {}

    def closing(self) -> bool:
        return self._is_enabled

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        if self._rollback.last is not None:  # it may have truncated the history
            self._verified, distances = {}, {}
        auditor = self._auditor
        limit = auditor.settings.lookback * median(distances.values() or [0])
        suspects = {device for device, distance in distances.items() if not distance < limit}
        suspects |= {f.device for f in auditor.findings if not f.out and f.round == state.round - 2}
        for device in suspects - auditor.heterogeneous if self._is_enabled else ():
            auditor.audit.lookbacks[device] = partial(self._first_wrong, device)

    def state(self) -> HookState:
        return HookState({"build": self._build}, {})

    def _first_wrong(self, device: int) -> int | None:
        """The first round in which a device's reply differs from that of an honest device."""
        method, history = self._method, self._rollback.history
        group = DeviceGroup(method, (device,), (device_key(method.seed, device),))
        start, states = self._verified.get(device, (0, {}))
        for entry in map(history.__getitem__, range(start, len(history))):
            if device in entry["recovered"]:  # it may continue from the old state or the new one
                model = entry.get("sent", entry["model"])
                for each in (states[last] for last in states if last):
                    known = {name: each[0][name] for name in method.estimator.replicated}
                    each.append(method.estimator.recover(known, model))
            rows = zip(entry["replies"].tolist(), entry["digests"], strict=True)
            for (sender, round, last, steps), digest in rows:
                if sender != device:
                    continue
                assignment = self._rollback.assignment(entry, device, last, steps)
                before = states[last] if last else [{}]
                runs = [run_devices(group, assignment, [each]) for each in before]
                after = [
                    run.state_after(0, own)
                    for run in runs
                    if (own := run.payloads[0]) is not None
                    and reply_digest(own.value_bytes, own.index_bytes) == digest.tobytes()
                ]
                if not after:
                    return int(round)
                states = {last: before, round + 1: after}
        self._verified[device] = len(history), states
        return None
