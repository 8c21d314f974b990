"""Prepare an experiment with `data = "devices"`: feature scales and the devices' samples."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np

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
from comlad.errors import ConfigError
from comlad.experiment._prepare import prepare
from comlad.experiment._prepared import Prepared
from comlad.experiment._start import with_scales_of
from comlad.problems import Arrays, Problem
from comlad.rng import device_key


def with_stated_scales(prepared: Prepared, stated: Mapping[int, Scales]) -> Prepared:
    """Prepare the experiment again with the feature scales that the devices have reported."""
    experiment = prepared.experiment
    problem = prepared.experiment.problem
    assert is_on_devices(problem)
    scaled, warnings = with_common_scales(problem, stated, experiment.devices.tolerated)
    return _with_warnings(prepare(replace(experiment, problem=cast("Problem", scaled))), warnings)


def with_earlier_scales(prepared: Prepared, table: Mapping[str, Any]) -> Prepared:
    """Take any unknown feature scales from an earlier run's [problem] table."""
    if not open_columns(prepared.experiment.problem):
        return prepared
    problem = with_scales_of(prepared.experiment.problem, table)
    return prepare(replace(prepared.experiment, problem=problem))


def with_device_data(
    prepared: Prepared,
    source: str,
    reporting: Collection[int] = (),
    devices: Sequence[int] | None = None,
) -> Prepared:
    """Load the devices' own samples, so that all devices can run on this machine.

    `source` is as in the key `data`, with {device} for the ID; ConfigError is raised if it does not
    fit. The `reporting` devices hold out samples to report metrics on. Only the `devices` (default:
    all) get samples, and the updates of the others are meaningless.
    """
    problem = prepared.experiment.problem
    count = prepared.experiment.devices.count
    if not is_on_devices(problem):
        message = '--data requires [problem] data = "devices"; set that key or remove the option'
        raise ConfigError(message, key="--data", code="conflict")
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
    held_out: dict[int, Arrays] = {}
    if reporting:
        keys = {device: device_key(prepared.experiment.seed, device) for device in reporting}
        arrays, held_out = hold_out(problem, arrays, keys)
    arrays = _without_empty_subsets(arrays)
    objective = cast("Problem", problem).objective(replace(prepared.data, train=arrays))
    if len(samples) == count:
        objective.check_batches(prepared.method.local.minibatches.size)
    prepared = replace(
        prepared, objective=objective, device_data=arrays, device_source=source, reporting=held_out
    )
    prepared.check_features()
    return prepared


def _without_empty_subsets(arrays: Arrays) -> Arrays:
    """Give each device without samples a copy of the first one, so minibatches can be drawn."""
    sizes = arrays["sizes"].astype(np.int64)
    if sizes.min() > 0:
        return arrays
    empty = np.cumsum(sizes)[sizes == 0]
    samples = {x: np.insert(arrays[x], empty, arrays[x][0], 0) for x in ("features", "labels")}
    sizes = np.maximum(sizes, 1)
    return {**arrays, **samples, "sizes": sizes, "scales": 1 / sizes}


def _with_warnings(prepared: Prepared, warnings: Sequence[str]) -> Prepared:
    data = prepared.data
    return replace(prepared, data=replace(data, warnings=(*data.warnings, *warnings)))
