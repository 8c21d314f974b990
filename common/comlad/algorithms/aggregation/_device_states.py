"""The state that an aggregator keeps for each device, in the form that checkpoints store."""

from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._interface import NewStates, States

_Arrays = Mapping[str, NDArray[Any]]


def states_from_arrays(arrays: _Arrays) -> States:
    """The read-only state of each device by ID, from the result of `states_to_arrays`."""
    if "states" not in arrays:
        return {}
    rows = arrays["states"].view()
    rows.flags.writeable = False
    return dict(zip(arrays["devices"].tolist(), rows, strict=True))


def states_to_arrays(states: States) -> _Arrays:
    """The ascending device IDs as "devices", and one row of "states" for each."""
    if not states:
        return {}
    devices = sorted(states)
    rows = np.array([states[device] for device in devices])
    return {"devices": np.array(devices, np.int64), "states": rows}


def updated_states(rule: object, old: States, new: NewStates, devices: Collection[int]) -> States:
    """Check the states that a rule has returned for some of a round's devices, and merge them.

    Raises:
        ValueError: A state belongs to a different device, or the states differ in shape.
    """
    strangers = new.keys() - {*devices, *old}
    if strangers:
        message = f"{rule} returned states for {list(strangers)}, which are not in context.devices"
        raise ValueError(message)

    states = dict(old)
    for device, state in new.items():
        states[int(device)] = np.array(state, np.float64)
    shapes = {np.shape(state) for state in states.values()}
    if len(shapes) > 1:
        raise ValueError(f"{rule} returned states of different shapes: {sorted(shapes)}")
    return states
