"""Find the devices that have sent identical updates in a round, for a warning.

The search never changes the training. It compares digests, so its cost is linear in the number of
devices, and it keeps no update.
"""

from collections import defaultdict
from collections.abc import Mapping

import numpy as np
from xxhash import xxh3_64

from comlad.algorithms.compression import Buffer, Payload
from comlad.rounds.stages import is_distinctive

# Of a longer reply, only this many evenly spread runs of bytes are hashed.
_RUNS = 64
_RUN_BYTES = 2**14
# Values with fewer bytes than a float32 count as quantized.
_FLOAT_BYTES = 4


class ReplyDigests:
    """The digests of the accepted replies of one round."""

    def __init__(self) -> None:
        self._digests: dict[int, int] = {}  # by device id
        self._seen: set[int] = set()
        self._is_distinctive: dict[int, bool] = {}  # for each digest that has occurred twice

    def add(self, device: int, values: Buffer, indices: bytes, payload: Payload) -> None:
        """Add the bytes of a device's reply, and the payload that was decoded from them."""
        digest = _digest_of(values, indices)
        self._digests[device] = digest
        if digest in self._seen and digest not in self._is_distinctive:
            is_quantized = len(values) < _FLOAT_BYTES * len(payload.values)
            self._is_distinctive[digest] = is_distinctive(payload.values, is_quantized=is_quantized)
        self._seen.add(digest)

    def groups(self, reported: Mapping[int, int]) -> list[list[int]]:
        """Return the groups of two or more devices whose updates are identical.

        Args:
            reported: The digests that scripts have computed before compression, by device id. They
                take the place of the replies' digests.
        """
        groups: dict[tuple[str, int], list[int]] = defaultdict(list)
        for device, digest in sorted(self._digests.items()):
            if device in reported:
                groups["reported", reported[device]].append(device)
            elif self._is_distinctive.get(digest):
                groups["received", digest].append(device)
        return [group for group in groups.values() if len(group) > 1]


def _digest_of(values: Buffer, indices: bytes) -> int:
    digest = xxh3_64()
    for data in (values, indices):
        if len(data) <= _RUNS * _RUN_BYTES:
            digest.update(data)
            continue
        for start in np.linspace(0, len(data) - _RUN_BYTES, _RUNS, dtype=np.int64).tolist():
            digest.update(data[start : start + _RUN_BYTES])
    return digest.intdigest()
