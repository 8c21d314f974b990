"""Values that devices report about themselves, which the server can bound but not verify."""

import asyncio
import math
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from comlad.aggregation import Aggregation
from comlad.coding import DecodableCoding
from comlad.compression import ChunkQuantization, ScaledSign, TopK, chain_stages
from comlad.coordinator import Coordinator
from comlad.datasets import Scales
from comlad.errors import MessageError
from comlad.experiment import Prepared
from comlad.rounds import Arithmetic, ArithmeticProbe
from comlad.runs import SiteReport, printable
from comlad.wire import ReadyClaims
from comlad_server._events import Event

# With at least this many parameters, one gradient per process would delay the first round.
_LARGE = 2**22
# A fingerprint that takes less CPU time than this is cheaper than the switch to a thread.
_QUICK_S = 0.001


class _ClaimedBuild(NamedTuple):
    name: str
    differs: bool  # its floating-point results differ from the server's


class Claims:
    """The latest sample counts and scales, and the metrics and builds not yet recorded."""

    def __init__(self) -> None:
        self.samples: dict[int, int] = {}  # by device id
        self.held_out: dict[int, int] = {}  # sample counts of the devices' held-out data
        self.scales: dict[int, Scales] = {}  # feature statistics
        self._reports: dict[int, SiteReport] = {}  # the latest ones since the last round closed
        self._last_reported: dict[int, int] = {}  # the last round that each device reported
        self._builds: dict[int, _ClaimedBuild] = {}
        self._mismatched: dict[int, str] = {}  # builds that round differently, until recorded
        self._weight_warnings: list[str] = []
        self._checked_devices = 0  # the number of devices that these warnings cover

    def set_counts(self, devices: Sequence[int], counts: ReadyClaims) -> None:
        """Record the counts and scales of a Ready message, which lists them by slot."""
        for device in devices:
            self.samples.pop(device, None)
            self.held_out.pop(device, None)
        self.samples.update(zip(devices, counts.samples, strict=False))
        self.held_out.update(zip(devices, counts.held_out, strict=False))

        for device, scales in zip(devices, counts.scales, strict=False):
            if scales:
                self.scales[device] = scales

    def new_weight_warnings(self, coordinator: Coordinator, aggregation: Aggregation) -> list[str]:
        """Warn about sample counts that give too much weight, if a new device has joined."""
        known_devices = len(coordinator.roster.samples)
        if known_devices <= self._checked_devices:
            return []
        weighting = coordinator.weighting()
        if not weighting:
            return []

        previous = self._weight_warnings
        self._checked_devices = known_devices
        self._weight_warnings = weighting.warnings(aggregation)
        return [warning for warning in self._weight_warnings if warning not in previous]

    def set_build(self, devices: Sequence[int], build: str, differs: bool) -> bool:
        """Record the devices' build and whether it rounds differently; return True if new."""
        claimed = _ClaimedBuild(build, differs)
        is_new = any(self._builds.get(device) != claimed for device in devices)
        self._builds |= dict.fromkeys(devices, claimed)
        if is_new and differs:
            self._mismatched |= dict.fromkeys(devices, build)
        return is_new

    def add_reports(self, reports: Mapping[int, SiteReport], open_round: int) -> None:
        """Add reports by device id; if a device reports a round twice, the first one counts."""
        for device, report in reports.items():
            if report.round > open_round:
                reason = f"a Report refers to round {report.round}, which has not started yet"
                raise MessageError(reason, key="round", code="unexpected")
            if report.round > self._last_reported.get(device, -1):
                self._last_reported[device] = report.round
                self._reports[device] = report

    def take_reports(self) -> dict[int, SiteReport]:
        """Return each device's latest report since the previous call."""
        reports = self._reports
        self._reports = {}
        return reports

    def take_mismatched(self) -> dict[int, str]:
        """Return the builds that were found to round differently since the previous call."""
        builds = self._mismatched
        self._mismatched = {}
        return builds


class Fingerprints:
    """Compares the arithmetic fingerprint that each joining process claims with the server's.

    With a large model and no audits, a build that has matched once is not checked again.
    """

    def __init__(self, prepared: Prepared) -> None:
        experiment = prepared.experiment
        self._prepared = prepared
        self._probe = ArithmeticProbe(experiment.problem, prepared.method.local)
        self._by_subset: dict[int, asyncio.Task[bytes]] = {}
        self._once_per_build = prepared.objective.dimension >= _LARGE and experiment.audit is None
        self._first_of_build: dict[str, tuple[int, bytes]] = {}  # its subset and fingerprint
        self._lock = asyncio.Lock()  # each gradient needs the memory of a model
        self._last_seconds = math.inf

    async def compare(self, devices: Sequence[int], claimed: Arithmetic) -> Event | None:
        """Return the match or mismatch event for a process; None if it was not compared."""
        if not claimed.fingerprint:
            return None

        subset = self._probe.subset_for(devices)
        if subset not in self._by_subset and await self._has_build_matched(claimed.build):
            return None
        if subset not in self._by_subset:
            if self._once_per_build and claimed.build:
                self._first_of_build.setdefault(claimed.build, (subset, claimed.fingerprint))
            self._by_subset[subset] = asyncio.create_task(self._compute(subset))
        # Shielded, so that a peer cannot force a recomputation by leaving and rejoining.
        expected = await asyncio.shield(self._by_subset[subset])
        if not expected:
            return None

        fields = {"devices": list(devices), "build": printable(claimed.build) or "unknown build"}
        if claimed.fingerprint == expected:
            return {"event": "arithmetic_match", **fields}
        return {"event": "arithmetic_mismatch", **fields, "effect": self._mismatch_effect()}

    async def _has_build_matched(self, build: str) -> bool:
        """Return True if the first process with this build had the server's fingerprint."""
        if build not in self._first_of_build:
            return False
        subset, fingerprint = self._first_of_build[build]
        expected = await asyncio.shield(self._by_subset[subset])
        return fingerprint == expected

    async def _compute(self, subset: int) -> bytes:
        async with self._lock:
            if self._last_seconds < _QUICK_S:
                return self._timed_fingerprint(subset)
            return await asyncio.to_thread(self._timed_fingerprint, subset)

    def _timed_fingerprint(self, subset: int) -> bytes:
        started = time.thread_time()
        fingerprint = self._probe.fingerprint(subset)
        self._last_seconds = time.thread_time() - started
        return fingerprint

    def _mismatch_effect(self) -> str:
        prepared = self._prepared
        text = "the run may not be bitwise reproducible"
        if isinstance(prepared.method.coding, DecodableCoding):
            rounding = prepared.method.rounding
            text += f"; decoding tolerates relative differences up to {rounding:.0e}"
            stages = chain_stages(prepared.experiment.compressor)
            if any(isinstance(stage, TopK | ScaledSign | ChunkQuantization) for stage in stages):
                text += ", but if rounding changes what the compressor selects, an honest "
                text += "device counts as Byzantine in that round"
        return text
