"""Build the stages of a round from an experiment."""

from functools import partial

import numpy as np

from comlad.aggregation import Aggregation, Mean
from comlad.engine import Secrets
from comlad.estimators import aggregates_messages
from comlad.experiment._experiment import Experiment
from comlad.experiment._features.device_data import load_all_data
from comlad.method import (
    Method,
    RoundAggregator,
    ServerOptimizer,
    device_method,
    downlink_stage,
    round_aggregator,
)
from comlad.problems import Objective


def build_method(experiment: Experiment, objective: Objective, batch_size: int | None) -> Method:
    """Build the method of a prepared experiment."""
    coding, estimator, seed = experiment.coding, experiment.estimator, experiment.seed
    device = device_method(
        objective,
        coding,
        experiment.devices.count,
        estimator=estimator,
        local=experiment.local,
        batch_size=batch_size,
        compressor=experiment.compressor,
    )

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
        robust_buffers=experiment.devices.tolerated > 0
        or experiment.aggregator != Aggregation(Mean()),
    )


def secrets_of(experiment: Experiment) -> Secrets:
    """The knowledge that an omniscient attacker has about a run of this experiment."""
    return Secrets(experiment.seed, experiment.devices, partial(load_all_data, experiment))
