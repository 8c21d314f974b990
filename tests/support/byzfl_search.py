"""The search of ByzFL's optimal attacks, for comparisons with that library."""

from collections.abc import Callable


def byzfl_search(function: Callable[[float], float], evaluations: int) -> float:
    """ByzFL's line search, which never looks below its best factor so far."""
    best = 0.0
    step = 10.0
    is_growing = True
    for _ in range(evaluations - 1):
        if function(best + step) > function(best):
            best += step
        else:
            is_growing = False
        step *= 2 if is_growing else 0.8
    return best
