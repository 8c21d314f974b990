"""An experiment with `data = "devices"`: the scales that devices state, and their samples."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np

from comlad.config import invalid
from comlad.datasets import (
    Scales,
    device_arrays,
    device_column_warnings,
    disclosed_scales,
    hold_out,
    is_on_devices,
    open_columns,
    read_device_samples,
    scale_warnings,
    with_common_scales,
)
from comlad.experiment._prepare import Prepared, prepare
from comlad.experiment._start import with_scales_of
from comlad.problems import Arrays, Problem
from comlad.rng import device_key


def with_stated_scales(prepared: Prepared, stated: Mapping[int, Scales]) -> Prepared:
    """Prepare an experiment with open columns again, with the scales that devices have stated.

    The warnings of the new data are those about the scales.
    """
    experiment = prepared.experiment
    problem = experiment.problem
    assert is_on_devices(problem)
    scaled, warnings = with_common_scales(problem, stated, experiment.devices.tolerated)
    return _with_warnings(prepare(replace(experiment, problem=cast("Problem", scaled))), warnings)


def with_earlier_scales(prepared: Prepared, table: Mapping[str, Any]) -> Prepared:
    """Prepare an experiment with open columns again, with the scales in a run's [problem] table."""
    problem = with_scales_of(prepared.experiment.problem, table)
    return prepare(replace(prepared.experiment, problem=problem))


def with_device_data(
    prepared: Prepared,
    source: str,
    reporting: Collection[int] = (),
    devices: Sequence[int] | None = None,
) -> Prepared:
    """Add the devices' own samples, to run all devices on this machine.

    Args:
        prepared: An experiment with `data = "devices"`.
        source: Named as in the key `data`, with {device} in place of the device's id.
        reporting: The ids of devices that hold out a part of their samples to report on.
        devices: The ids of the devices that have samples; None: all. What the others compute must
            not be used.

    Raises:
        ConfigError: The experiment has data itself, or that of a device does not fit it.
    """
    problem, count = prepared.experiment.problem, prepared.experiment.devices.count
    if not is_on_devices(problem):
        raise invalid("--data", source, 'must be left out unless [problem] data = "devices"')
    samples = read_device_samples(problem, source, devices or range(count))
    if open_columns(problem):
        stated = {i: scales for i in samples if (scales := disclosed_scales(problem, samples[i]))}
        prepared = _with_warnings(with_stated_scales(prepared, stated), prepared.data.warnings)
        problem = prepared.experiment.problem
        assert is_on_devices(problem)
    else:
        prepared = _with_warnings(prepared, scale_warnings(problem, samples))
    prepared = _with_warnings(prepared, device_column_warnings(problem, samples))
    arrays = device_arrays(problem, samples, count)
    if reporting:
        keys = {device: device_key(prepared.experiment.seed, device) for device in reporting}
        arrays, _ = hold_out(problem, arrays, keys)
    arrays = _without_empty_subsets(arrays)
    objective = cast("Problem", problem).objective(replace(prepared.data, train=arrays))
    if len(samples) == count:
        objective.check_batches(prepared.batch)
    prepared = replace(
        prepared,
        objective=objective,
        device_data=arrays,
        device_source=source,
        reporting=frozenset(reporting),
    )
    prepared.check_privacy()
    return prepared


def _without_empty_subsets(arrays: Arrays) -> Arrays:
    """The samples of all devices, and a copy of the first one for each device that has none.

    Otherwise no minibatch could be drawn from its subset.
    """
    sizes = arrays["sizes"].astype(np.int64)
    if sizes.min() > 0:
        return arrays
    starts = np.cumsum(sizes) - sizes
    ranges = [np.arange(start, start + size) for start, size in zip(starts, sizes, strict=True)]
    chosen = np.concatenate([each if each.size else np.zeros(1, int) for each in ranges])
    samples = {name: arrays[name][chosen] for name in ("features", "labels")}
    sizes = np.maximum(sizes, 1)
    return {**arrays, **samples, "sizes": sizes, "scales": 1 / sizes}


def _with_warnings(prepared: Prepared, warnings: Sequence[str]) -> Prepared:
    data = prepared.data
    return replace(prepared, data=replace(data, warnings=(*data.warnings, *warnings)))
