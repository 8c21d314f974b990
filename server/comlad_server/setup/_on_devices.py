"""Prepare an experiment with `data = "devices"`: feature scales and the devices' samples.

The *scales* of a column are the mean and the standard deviation with which it is standardized. The
server has no training samples, so the devices report the scales of their own samples.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np

from comlad.errors import ConfigError, Notice
from comlad.problems import Arrays, Problem
from comlad.problems.datasets import (
    Scales,
    columns_without_scales,
    device_arrays,
    device_data_warnings,
    hold_out,
    is_on_devices,
    read_device_samples,
    scale_warnings,
    scales_to_report,
    with_common_scales,
)
from comlad.rng import device_key
from comlad_server.setup._checks import check_features
from comlad_server.setup._prepare import prepare
from comlad_server.setup._prepared import PreparedRun
from comlad_server.setup._start import with_scales_of


def with_reported_scales(prepared: PreparedRun, reports: Mapping[int, Scales]) -> PreparedRun:
    """Prepare the experiment again with the feature scales that the devices have reported.

    `with_common_scales` combines the reports by trimmed means. The result has the warnings of that
    step, but not the warnings that were added to `prepared` after it was loaded.

    Args:
        prepared: A run in which some columns have no scales yet.
        reports: The scales of those columns on each device, by device ID.

    Raises:
        ConfigError: As for `prepare`, since the data is loaded again.
    """
    experiment = prepared.experiment
    problem = prepared.experiment.problem
    assert is_on_devices(problem)
    scaled_problem, warnings = with_common_scales(problem, reports, experiment.devices.tolerated)
    experiment = replace(experiment, problem=cast("Problem", scaled_problem))
    return _with_warnings(prepare(experiment), warnings)


def with_earlier_scales(prepared: PreparedRun, problem_table: Mapping[str, Any]) -> PreparedRun:
    """Take any unknown feature scales from an earlier run's [problem] table."""
    if not columns_without_scales(prepared.experiment.problem):
        return prepared
    problem = with_scales_of(prepared.experiment.problem, problem_table)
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
        source: The location of a device's samples, with {device} in place of the device ID.
        reporting: The IDs of the devices that hold out samples to report metrics on.
        devices: The IDs of the devices whose samples are read (default: all that are not retired).
            Any other device trains on one placeholder sample, so its updates must not be used.

    Raises:
        ConfigError: The experiment has central data, or the samples do not fit the problem.
    """
    problem = prepared.experiment.problem
    device_count = prepared.experiment.devices.count
    members = prepared.experiment.devices.members
    _check_takes_device_data(problem)
    assert is_on_devices(problem)

    samples_by_device = read_device_samples(problem, source, devices or members)
    if columns_without_scales(problem):
        reports = {}
        for device, device_samples in samples_by_device.items():
            scales = scales_to_report(problem, device_samples)
            if scales:
                reports[device] = scales
        earlier_warnings = prepared.data.warnings
        prepared = with_reported_scales(prepared, reports)  # drops the earlier warnings
        prepared = _with_warnings(prepared, earlier_warnings)
        problem = prepared.experiment.problem
        assert is_on_devices(problem)
    else:
        prepared = _with_warnings(prepared, scale_warnings(problem, samples_by_device))
    prepared = _with_warnings(prepared, device_data_warnings(problem, samples_by_device))

    arrays = device_arrays(problem, samples_by_device, device_count)
    held_out: dict[int, Arrays] = {}
    if reporting:
        rng_keys = {device: device_key(prepared.experiment.seed, device) for device in reporting}
        arrays, held_out = hold_out(problem, arrays, rng_keys)
    arrays = _without_empty_subsets(arrays)

    objective = cast("Problem", problem).objective(replace(prepared.data, train=arrays))
    has_all_devices = len(samples_by_device) == device_count
    if has_all_devices:  # otherwise the check would run on placeholder samples
        objective.check_batches(prepared.method.local.minibatches.size)
    prepared = replace(
        prepared,
        objective=objective,
        device_data=arrays,
        device_source=source,
        held_out_by_device=held_out,
    )
    check_features(prepared)
    return prepared


def with_remote_data(prepared: PreparedRun, source: str) -> PreparedRun:
    """Note the location of the devices' samples on their own hosts, without reading them.

    Raises:
        ConfigError: The experiment has central data.
    """
    _check_takes_device_data(prepared.experiment.problem)
    return replace(prepared, device_source=source)


def _check_takes_device_data(problem: Problem) -> None:
    if not is_on_devices(problem):
        message = '--data requires [problem] data = "devices"; set that key or remove the option'
        raise ConfigError(message, key="--data", code="conflict")


def _without_empty_subsets(arrays: Arrays) -> Arrays:
    """Give each device without samples a placeholder, so that minibatches can be drawn.

    A *subset* is the samples of one device. The placeholder is the first sample of all `arrays`.
    """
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
    # These are loss weights, not feature scales. They turn each subset's summed loss into a mean.
    filled["scales"] = 1 / filled_sizes
    return filled


def _with_warnings(prepared: PreparedRun, warnings: Sequence[Notice]) -> PreparedRun:
    data = prepared.data
    return replace(prepared, data=replace(data, warnings=(*data.warnings, *warnings)))
