"""Compare the arithmetic of each device process that joins with the server's."""

import asyncio
from collections.abc import Sequence

from comlad.compression import ChunkQuantization, ScaledSign, TopK, chain_stages
from comlad.devices import Arithmetic, ArithmeticProbe
from comlad.experiment import Prepared
from comlad.runs import printable
from comlad_server._events import Event


class Fingerprints:
    """The server's own fingerprints. That of a device is a claim: no round depends on it.

    Args:
        prepared: The experiment.
    """

    def __init__(self, prepared: Prepared) -> None:
        experiment = prepared.experiment
        self._prepared = prepared
        self._probe = ArithmeticProbe(
            experiment.problem,
            prepared.objective,
            experiment.coding,
            experiment.devices.count,
            prepared.batch,
            experiment.local.optimizer,
        )
        self._by_subset: dict[int, asyncio.Task[bytes]] = {}
        self._lock = asyncio.Lock()  # each gradient needs the memory of a model

    async def compare(self, devices: Sequence[int], claimed: Arithmetic) -> Event | None:
        """The event `alike` or `unlike` of a process; None if either end has no fingerprint."""
        if not claimed.fingerprint:
            return None
        if (subset := self._probe.subset_for(devices)) not in self._by_subset:
            self._by_subset[subset] = asyncio.create_task(self._compute(subset))
        # Shielded, so that a peer that joins and leaves cannot have it computed again.
        if not (own := await asyncio.shield(self._by_subset[subset])):
            return None
        fields = {"devices": list(devices), "build": printable(claimed.build) or "unknown build"}
        if claimed.fingerprint == own:
            return {"event": "alike", **fields}
        return {"event": "unlike", **fields, "effect": self._effect()}

    async def _compute(self, subset: int) -> bytes:
        async with self._lock:
            return await asyncio.to_thread(self._probe.fingerprint, subset)

    def _effect(self) -> str:
        """The consequence of a host with other last bits for this experiment."""
        prepared, text = self._prepared, "the run may not repeat bit for bit"
        if prepared.decoder is not None:
            text += f"; decoding takes relative differences of {prepared.rounding:.0e} for rounding"
            stages = chain_stages(prepared.experiment.compressor)
            if any(isinstance(stage, TopK | ScaledSign | ChunkQuantization) for stage in stages):
                text += ", but where a last bit changes a choice of the compressor, an honest "
                text += "device counts as Byzantine in that round"
        return text
