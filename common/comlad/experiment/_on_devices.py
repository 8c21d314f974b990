"""Prepare an experiment with `data = "devices"`: feature scales and the devices' samples."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np

from comlad.datasets import (
    Scales,
    columns_without_scales,
    device_arrays,
    device_column_warnings,
    hold_out,
    is_on_devices,
    read_device_samples,
    scale_warnings,
    scales_to_report,
    with_common_scales,
)
from comlad.errors import ConfigError
from comlad.experiment._prepare import prepare
from comlad.experiment._prepared import PreparedRun
from comlad.experiment._start import with_scales_of
from comlad.problems import Arrays, Problem
from comlad.rng import device_key


def with_reported_scales(prepared: PreparedRun, stated: Mapping[int, Scales]) -> PreparedRun:
    """Prepare the experiment again with the feature scales that the devices have reported."""
    experiment = prepared.experiment
    problem = prepared.experiment.problem
    assert is_on_devices(problem)
    scaled, warnings = with_common_scales(problem, stated, experiment.devices.tolerated)
    experiment = replace(experiment, problem=cast("Problem", scaled))
    return _with_warnings(prepare(experiment), warnings)


def with_earlier_scales(prepared: PreparedRun, table: Mapping[str, Any]) -> PreparedRun:
    """Take any unknown feature scales from an earlier run's [problem] table."""
    if not columns_without_scales(prepared.experiment.problem):
        return prepared
    problem = with_scales_of(prepared.experiment.problem, table)
    return prepare(replace(prepared.experiment, problem=problem))


def with_device_data(
    prepared: PreparedRun,
    source: str,
    reporting: Collection[int] = (),
    devices: Sequence[int] | None = None,
) -> PreparedRun:
    """Load the devices' own samples, so that all devices can run on this machine.

    Args:
        prepared: A run with [problem] data = "devices".
        source: A data source as in the key `data`, with {device} in place of the device ID.
        reporting: The devices that hold out samples to report metrics on.
        devices: The devices whose samples are read (default: all). The updates of any other
            device are meaningless.

    Raises:
        ConfigError: The experiment has central data, or the samples do not fit the problem.
    """
    problem = prepared.experiment.problem
    count = prepared.experiment.devices.count
    if not is_on_devices(problem):
        message = '--data requires [problem] data = "devices"; set that key or remove the option'
        raise ConfigError(message, key="--data", code="conflict")

    samples = read_device_samples(problem, source, devices or range(count))
    if columns_without_scales(problem):
        stated = {}
        for device, device_samples in samples.items():
            scales = scales_to_report(problem, device_samples)
            if scales:
                stated[device] = scales
        earlier_warnings = prepared.data.warnings
        prepared = _with_warnings(with_reported_scales(prepared, stated), earlier_warnings)
        problem = prepared.experiment.problem
        assert is_on_devices(problem)
    else:
        prepared = _with_warnings(prepared, scale_warnings(problem, samples))
    prepared = _with_warnings(prepared, device_column_warnings(problem, samples))

    arrays = device_arrays(problem, samples, count)
    held_out: dict[int, Arrays] = {}
    if reporting:
        keys = {device: device_key(prepared.experiment.seed, device) for device in reporting}
        arrays, held_out = hold_out(problem, arrays, keys)
    arrays = _without_empty_subsets(arrays)

    objective = cast("Problem", problem).objective(replace(prepared.data, train=arrays))
    if len(samples) == count:
        objective.check_batches(prepared.method.local.minibatches.size)
    prepared = replace(
        prepared,
        objective=objective,
        device_data=arrays,
        device_source=source,
        held_out_by_device=held_out,
    )
    prepared.check_features()
    return prepared


def _without_empty_subsets(arrays: Arrays) -> Arrays:
    """Give each empty subset a copy of the first sample, so that minibatches can be drawn."""
    sizes = arrays["sizes"].astype(np.int64)
    if sizes.min() > 0:
        return arrays

    subset_ends = np.cumsum(sizes)
    positions = subset_ends[sizes == 0]
    filled = dict(arrays)
    for name in ("features", "labels"):
        first_sample = arrays[name][0]
        filled[name] = np.insert(arrays[name], positions, first_sample, axis=0)
    filled_sizes = np.maximum(sizes, 1)
    filled["sizes"] = filled_sizes
    filled["scales"] = 1 / filled_sizes
    return filled


def _with_warnings(prepared: PreparedRun, warnings: Sequence[str]) -> PreparedRun:
    data = prepared.data
    return replace(prepared, data=replace(data, warnings=(*data.warnings, *warnings)))
