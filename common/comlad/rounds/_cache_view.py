"""The contents of the server's cache of updates when an asynchronous round opens."""

from collections.abc import Mapping
from typing import NamedTuple


class CacheView(NamedTuple):
    """The coordinator's view of the cached updates of asynchronous rounds."""

    rounds: Mapping[int, int]  # by device id, the round in which its update was computed
    rejected: frozenset[int] = frozenset()  # the devices whose latest reply was rejected
