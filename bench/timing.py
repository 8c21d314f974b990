"""Time several functions fairly on a machine whose load varies."""

import time
from collections.abc import Callable, Sequence
from statistics import median
from timeit import timeit


def median_seconds(
    functions: Sequence[Callable[[], object]],
    repeat: int,
    clock: Callable[[], float] = time.process_time,
) -> list[float]:
    """The median time of each function. Calls are interleaved, so noise affects all equally."""
    times = [[timeit(each, timer=clock, number=1) for each in functions] for _ in range(repeat)]
    return [median(column) for column in zip(*times, strict=True)]
