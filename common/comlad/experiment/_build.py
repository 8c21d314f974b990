"""Build the stages of a round from an experiment. This is the only place that connects the two."""

from functools import partial

import numpy as np

from comlad.audit import COMMITMENT_BYTES, needs_commitments
from comlad.config import error_context
from comlad.datasets import is_on_devices
from comlad.engine import Secrets
from comlad.errors import ConfigError
from comlad.estimators import aggregates_messages
from comlad.experiment._experiment import Experiment
from comlad.method import (
    DeviceMethod,
    Method,
    RoundAggregator,
    ServerOptimizer,
    downlink_stage,
    local_update,
    round_aggregator,
)
from comlad.privacy import with_noise
from comlad.problems import Data, Objective


def build_method(experiment: Experiment, objective: Objective, batch_size: int | None) -> Method:
    """Build the method of a prepared experiment."""
    coding, estimator, seed = experiment.coding, experiment.estimator, experiment.seed
    local = local_update(
        objective,
        coding,
        experiment.devices.count,
        estimator=estimator,
        local=experiment.local,
        batch_size=batch_size,
    )
    device = DeviceMethod(local, estimator, experiment.compressor)
    if experiment.privacy is not None:
        device = with_noise(device, experiment.privacy.simulated(experiment.rounds))

    optimizer = ServerOptimizer(experiment.step)
    keeps_aggregate = experiment.aggregator.uses_previous or estimator.uses_previous
    dense = RoundAggregator(
        experiment.aggregator,
        device.width,
        device.dtype,
        model_dtype=np.dtype(objective.dtype),
        keeps_aggregate=keeps_aggregate,
        allows_columns=optimizer.is_plain and not keeps_aggregate,
        may_overflow=not aggregates_messages(estimator),
    )
    compressors = device.possible_compressors
    aggregator = round_aggregator(dense, coding, estimator, compressors, device.rounding)
    steps_on_mask = aggregator.uses_shared_mask and optimizer.is_plain
    commits = experiment.audit is not None and needs_commitments(device.state)
    return Method(
        local=device.local,
        estimator=estimator,
        compressor=device.compressor,
        downlink=downlink_stage(
            experiment.downlink, seed, compressors[0] if steps_on_mask else None
        ),
        aggregator=aggregator,
        optimizer=optimizer,
        seed=seed,
        trailer_bytes=COMMITMENT_BYTES if commits else 0,
    )


def secrets_of(experiment: Experiment) -> Secrets:
    """The knowledge that an omniscient attacker has about a run of this experiment."""
    return Secrets(experiment.seed, experiment.devices, partial(_load_objective, experiment))


def _load_objective(experiment: Experiment) -> Objective:
    if is_on_devices(experiment.problem):
        message = (
            'the attack needs the other devices\' data, which [problem] data = "devices" keeps '
            "private; choose an attack that uses only the device's own data, such as sign-flip"
        )
        raise ConfigError(message, key="attack", code="conflict")
    with error_context("[problem]"):
        return experiment.problem.objective(Data(experiment.load_data().train))
