"""The metrics of a model that [evaluation] adds to those of the problem."""

import numpy as np
import pytest
from support.samples import FLOAT64, small

from comlad.rounds.roles import byzantine_devices
from comlad_cli.engines.inprocess.simulation import Simulation

FEDERATED = "coding.tasks='fixed'", "coding.load=1"


def test_gradient_norm_is_of_all_data_if_subsets_are_redrawn() -> None:
    prepared = small("evaluation.gradients=true")
    model = np.linspace(-1, 1, prepared.objective.dimension)

    norm = prepared.evaluate(model)["gradient_norm"]

    subsets = np.arange(prepared.experiment.devices.count)
    mean = prepared.objective.gradients(model, subsets).mean(axis=0)
    assert norm == pytest.approx(np.linalg.norm(mean))


def test_gradient_norm_is_of_the_honest_devices_data_if_they_keep_it() -> None:
    prepared = small("evaluation.gradients=true", *FEDERATED)
    experiment = prepared.experiment
    model = np.linspace(-1, 1, prepared.objective.dimension)

    norm = prepared.evaluate(model)["gradient_norm"]

    byzantine = byzantine_devices(experiment.devices, experiment.seed)
    assert byzantine
    honest = [i for i in range(experiment.devices.count) if i not in byzantine]
    mean = prepared.objective.gradients(model, np.array(honest)).mean(axis=0)
    assert norm == pytest.approx(np.linalg.norm(mean))


def test_estimates_without_compression_are_the_gradients() -> None:
    changes = {"estimator": {"kind": "ef21"}, "compressor": FLOAT64}
    prepared = small("evaluation.gradients=true", *FEDERATED, **changes)
    simulation = Simulation(prepared)

    records = [simulation.record(simulation.run_round()) for _ in range(3)]

    assert [record.metrics["estimate_error"] for record in records] == pytest.approx([0, 0, 0])


def test_measures_no_gradients_by_default() -> None:
    prepared = small(*FEDERATED)

    assert "gradient_norm" not in prepared.evaluate(np.zeros(prepared.objective.dimension))
