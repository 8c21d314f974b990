"""Set up [problem] data = "devices": the server has no training data, and at most a test set."""

from dataclasses import replace
from typing import cast

from comlad.errors import ConfigError
from comlad.experiment import Experiment, HeldOutEvaluator
from comlad.problems import Data, Problem
from comlad.problems.datasets import (
    SampleData,
    columns_without_scales,
    described_encoding,
    evaluation_data,
    is_on_devices,
    read_test_samples,
    with_test_scales,
)
from comlad_server.setup._loaded import Feature
from comlad_server.setup._start import start_tables, with_scales_of
from comlad_server.stages import Method


class DeviceData(Feature):
    def check(self) -> None:
        problem = self.experiment.problem
        overrides_load = getattr(type(problem), "load", None) is not SampleData.load
        if overrides_load:
            message = (
                f'[problem] {type(problem).__name__} overrides load, which data = "devices" never '
                "calls; override preprocessed instead"
            )
            raise ConfigError(message, key="problem", code="conflict")

    def check_local_devices(self) -> None:
        if not self.run.device_source:
            message = (
                "the devices hold their own data, so --data is required; for example, "
                "--data 'hospital-{device}.csv' reads one file per device id "
                "(in Python, pass data=)"
            )
            raise ConfigError(message, key="--data", code="missing")

    def adapt(self, method: Method) -> Method:
        if not self.run.held_out_by_device:
            return method
        every = self.experiment.evaluation.every or 1
        evaluator = HeldOutEvaluator(self.experiment.problem, self.run.held_out_by_device, every)
        return replace(method, local=replace(method.local, evaluator=evaluator))


def load_data(experiment: Experiment) -> tuple[Problem, Data, Data]:
    """Load the data that the server has.

    Returns:
        The problem, with any feature scales that are now known.
        The run's data.
        The data from which the server builds its objective. If the devices hold their own data,
            this is the test set. Otherwise it is the run's data.
    """
    problem = experiment.problem
    device_count = experiment.devices.count
    if not is_on_devices(problem):
        data = experiment.load_data()
        return problem, data, data

    loaded_problem, data, server_data = _load_test_set(problem, device_count)
    if experiment.start_from is not None and columns_without_scales(loaded_problem):
        # Reuse the scales of the run that saved the initial model.
        earlier_table = start_tables(experiment.start_from).get("problem", {})
        scaled_problem = with_scales_of(loaded_problem, earlier_table)
        loaded_problem, data, server_data = _load_test_set(scaled_problem, device_count)
    return cast("Problem", loaded_problem), data, server_data


def _load_test_set(problem: SampleData, device_count: int) -> tuple[SampleData, Data, Data]:
    """Like `load_data`, for a server that has at most a test set."""
    problem, samples, warnings = read_test_samples(problem)
    if samples is not None and problem.standardize == "test" and columns_without_scales(problem):
        problem, scale_warnings = with_test_scales(problem, samples)
        warnings += tuple(scale_warnings)

    encoding = described_encoding(problem)
    test = {} if samples is None else problem.encoded(encoding, samples.features, samples.labels)
    data = Data(train={}, held_out=test, encoding=encoding, warnings=warnings)
    server_data = evaluation_data(problem, encoding, test, device_count)
    return problem, data, server_data
