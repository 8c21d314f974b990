"""Set up [problem] data = "devices": the server has no training data, and at most a test set."""

from typing import Self, cast

from comlad.config import error_context
from comlad.datasets import (
    SampleData,
    described_encoding,
    evaluation_data,
    is_on_devices,
    open_columns,
    read_test_samples,
    with_test_scales,
)
from comlad.errors import ConfigError
from comlad.experiment._experiment import Experiment
from comlad.experiment._features.base import Feature
from comlad.experiment._loaded import Loaded
from comlad.experiment._start import start_tables, with_scales_of
from comlad.problems import Data, Objective, Problem


class DeviceData(Feature):
    @classmethod
    def of(cls, experiment: Experiment) -> Self | None:
        return cls() if is_on_devices(experiment.problem) else None

    def check(self, run: Loaded) -> None:
        problem = run.experiment.problem
        if getattr(type(problem), "load", None) is not SampleData.load:
            message = (
                f'[problem] {type(problem).__name__} overrides load, which data = "devices" never '
                "calls; override preprocessed instead"
            )
            raise ConfigError(message, key="problem", code="conflict")

    def check_local_devices(self, run: Loaded) -> None:
        if not run.device_data:
            message = (
                "the devices hold their own data, so --data is required; for example, "
                "--data 'hospital-{device}.csv' reads one file per device id"
            )
            raise ConfigError(message, key="--data", code="missing")


def can_evaluate(problem: Problem) -> bool:
    """Return True if the server has samples on which to evaluate models."""
    return not is_on_devices(problem) or problem.test is not None


def load_data(experiment: Experiment) -> tuple[Problem, Data, Data]:
    """The completed problem, its data, and the data for the server's objective."""
    problem, count = experiment.problem, experiment.devices.count
    if not is_on_devices(problem):
        data = experiment.load_data()
        return problem, data, data
    described, data, shown = _load_test(problem, count)
    if experiment.start_from is not None and open_columns(described):  # reuse that run's scales
        earlier = start_tables(experiment.start_from).get("problem", {})
        described, data, shown = _load_test(with_scales_of(described, earlier), count)
    return cast("Problem", described), data, shown


def _load_test(problem: SampleData, count: int) -> tuple[SampleData, Data, Data]:
    problem, samples, warnings = read_test_samples(problem)
    if samples is not None and problem.standardize == "test" and open_columns(problem):
        problem, of_scales = with_test_scales(problem, samples)
        warnings += tuple(of_scales)
    encoding = described_encoding(problem)
    test = {} if samples is None else problem.encoded(encoding, samples.features, samples.labels)
    data = Data({}, test, encoding=encoding, warnings=warnings)
    return problem, data, evaluation_data(problem, encoding, test, count)


def batch_fraction(experiment: Experiment, objective: Objective) -> float | None:
    """b/m, the fraction of all samples that is drawn in a round; None if m is unknown."""
    if is_on_devices(experiment.problem) and experiment.sampling.batch_size is not None:
        return None
    return experiment.sampling.share(objective)


def load_all_data(experiment: Experiment) -> Objective:
    """The objective over all devices' data, as an omniscient attacker needs it."""
    if is_on_devices(experiment.problem):
        message = (
            'the attack needs the other devices\' data, which [problem] data = "devices" keeps '
            "private; choose an attack that uses only the device's own data, such as sign-flip"
        )
        raise ConfigError(message, key="attack", code="conflict")
    with error_context("[problem]"):
        return experiment.problem.objective(Data(experiment.load_data().train))
