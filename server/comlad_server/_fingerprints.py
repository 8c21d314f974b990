"""Compare the arithmetic of each device process that joins with the server's."""

import asyncio
import math
import time
from collections.abc import Sequence

from comlad.coding import DecodableCoding
from comlad.compression import ChunkQuantization, ScaledSign, TopK, chain_stages
from comlad.engine import Arithmetic, ArithmeticProbe
from comlad.experiment import Prepared
from comlad.runs import printable
from comlad_server._events import Event

# With at least this many parameters, one gradient per process would delay the first round.
_LARGE = 2**22
# A fingerprint that takes less CPU time than this is cheaper than the switch to a thread.
_QUICK_S = 0.001


class Fingerprints:
    """Computes the server's fingerprints. A device's fingerprint is an unverified claim.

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
        if subset not in self._by_subset and (first := self._first_of_build.get(claimed.build)):
            first_subset, fingerprint = first
            if fingerprint == await asyncio.shield(self._by_subset[first_subset]):
                return None
        if subset not in self._by_subset:
            if self._once_per_build and claimed.build:
                self._first_of_build.setdefault(claimed.build, (subset, claimed.fingerprint))
            self._by_subset[subset] = asyncio.create_task(self._compute(subset))
        # Shielded, so that a peer cannot force a recomputation by leaving and rejoining.
        if not (own := await asyncio.shield(self._by_subset[subset])):
            return None
        fields = {"devices": list(devices), "build": printable(claimed.build) or "unknown build"}
        if claimed.fingerprint == own:
            return {"event": "arithmetic_match", **fields}
        return {"event": "arithmetic_mismatch", **fields, "effect": self._effect()}

    async def _compute(self, subset: int) -> bytes:
        async with self._lock:
            if self._last_seconds < _QUICK_S:
                return self._timed(subset)
            return await asyncio.to_thread(self._timed, subset)

    def _timed(self, subset: int) -> bytes:
        started = time.thread_time()
        fingerprint = self._probe.fingerprint(subset)
        self._last_seconds = time.thread_time() - started
        return fingerprint

    def _effect(self) -> str:
        """Explain how different floating-point rounding affects this experiment."""
        prepared, text = self._prepared, "the run may not be bitwise reproducible"
        if isinstance(prepared.method.coding, DecodableCoding):
            rounding = prepared.method.rounding
            text += f"; decoding tolerates relative differences up to {rounding:.0e}"
            stages = chain_stages(prepared.experiment.compressor)
            if any(isinstance(stage, TopK | ScaledSign | ChunkQuantization) for stage in stages):
                text += ", but if rounding changes what the compressor selects, an honest "
                text += "device counts as Byzantine in that round"
        return text
