"""Run byzfl.toml with comlad and with ByzFL, and print the table of their accuracies.

Aggregators and attacks are labeled with ByzFL's class names. ByzFL splits the samples and draws
the minibatches itself, so the two libraries share only the test set.
"""

from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch
from scipy.stats import sem
from torch.utils.data import DataLoader, TensorDataset, random_split

from benchmarks.byzfl import Training, load_byzfl
from comlad.experiment.toml_tables import read_experiment
from comlad.problems.datasets import Arrays
from comlad_cli.output.tables import Table
from comlad_cli.study.command import complete_study
from comlad_cli.study.file import read_study
from comlad_cli.study.runner import RunOptions


def main() -> None:
    """Print the accuracies in percent, with standard errors."""
    load_byzfl()
    # ByzFL looks up models by name in this module.
    models: Any = import_module("byzfl.fed_framework.models")
    models.digits = _softmax_regression
    torch.set_num_threads(1)

    study = read_study(Path(__file__).parents[1] / "studies/other-libraries/byzfl.toml")
    results = complete_study(study, Path("out", study.name), RunOptions(jobs=1))
    rows = []
    for variant in study.variants():
        labels = tuple(variant.labels.values())
        _, aggregator, attack = labels
        ours = 100 * results.each("accuracy")[labels]
        theirs = [
            100 * _byzfl_accuracy(variant.tables, aggregator, attack, seed) for seed in study.seeds
        ]
        rows.append([*labels, _summary(theirs), _summary(ours), _summary(ours - theirs)])

    columns = [*study.axes, "ByzFL", "comlad", "difference"]
    print(Table(columns, rows, text_columns=3).to_markdown())


def _summary(values: Any) -> str:
    """The mean and its standard error."""
    return f"{np.mean(values):.1f} ± {sem(values):.1f}"


def _byzfl_accuracy(tables: Any, aggregator: str, attack: str, seed: int) -> float:
    """Train with ByzFL on the settings of an experiment, and return the test accuracy."""
    experiment = read_experiment(tables)
    f = experiment.devices.byzantine_count
    data = experiment.problem.load(1, seed)
    import_module("byzfl.utils.misc").set_random_seed(seed)

    split = {
        "data_distribution_name": "gamma_similarity_niid",
        "distribution_parameter": tables["problem"]["similarity"],
        "nb_honest": experiment.devices.count - f,
        "data_loader": random_split(_dataset(data.train), [1.0])[0],
        "batch_size": experiment.sampling.batch_size,
    }
    settings = {
        "model_name": "digits",
        "loss_name": "CrossEntropyLoss",
        "momentum": tables["estimator"]["momentum"],
        "test_loader": DataLoader(_dataset(data.held_out), batch_size=128),
        **tables["step"],
    }
    loaders = import_module("byzfl.fed_framework").DataDistributor(split).split_data()

    training = Training(loaders, pipeline=aggregator, attack=attack, f=f, settings=settings)
    for _ in range(experiment.rounds):
        training.run_round()
    return float(training.server.compute_test_accuracy())


def _dataset(arrays: Arrays) -> Any:
    labels = torch.tensor(arrays["labels"])
    features = torch.tensor(arrays["features"]).float()
    dataset: Any = TensorDataset(features, labels)
    dataset.targets = labels
    return dataset


def _softmax_regression() -> Any:
    """The model, with x_0 = 0 as in comlad."""
    module = torch.nn.Linear(64, 10)
    for parameter in module.parameters():
        torch.nn.init.zeros_(parameter)
    return module


if __name__ == "__main__":
    main()
