"""The tasks of the study, and the samples of their sites, server and attackers.

All sets of samples are disjoint. The honest sites share one pool with a Dirichlet split (α = 0.1).
The last sites, which attack in some runs, have equally skewed samples of their own.
"""

import os
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from typing import NamedTuple

import numpy as np
from networks import CLASSES, Cnn, Linear, Mlp

from comlad.problems.datasets import SampleData

ALPHA = 0.1
SERVER_SAMPLES = 200
ATTACKER_SAMPLES = 400
TEST_SAMPLES = 4000
MISSING_CLASSES = 3  # in the scenario "missing-classes"
RUN_VARIABLE = "STUDY_RUN"  # tells the scripts, the server's functions and the attack their run


class Run(NamedTuple):
    task: str
    scenario: str
    rule: str
    attack: str
    seed: int

    @classmethod
    def parse(cls, texts):
        *names, seed = texts
        return cls(*names, int(seed))


def current_run():
    return Run.parse(os.environ[RUN_VARIABLE].split(","))


class Samples(NamedTuple):
    features: np.ndarray
    labels: np.ndarray

    def at(self, rows):
        return Samples(self.features[rows], self.labels[rows])


@dataclass(frozen=True)
class Task:
    network: type
    sites: int
    samples: int  # of all honest sites together
    learning_rate: float
    batch_size: int
    rounds: int
    attacker_share: float = 0.2

    @property
    def attackers(self):
        return list(range(self.sites - round(self.attacker_share * self.sites), self.sites))

    def train(self, network, samples, rng, epochs=1):
        batch_count = max(len(samples.labels) // self.batch_size, 1)
        for _ in range(epochs):
            for rows in np.array_split(rng.permutation(len(samples.labels)), batch_count):
                network.step(*samples.at(rows), self.learning_rate)


TASKS = {
    "mlp": Task(Mlp, sites=5, samples=6000, learning_rate=0.1, batch_size=50, rounds=40),
    "mlp-20": Task(Mlp, sites=20, samples=8000, learning_rate=0.1, batch_size=50, rounds=40),
    "linear": Task(Linear, sites=5, samples=8000, learning_rate=0.02, batch_size=100, rounds=30),
    "cnn": Task(Cnn, sites=5, samples=2400, learning_rate=0.1, batch_size=60, rounds=25),
}
MAIN_TASKS = tuple(TASKS)
# Only the runs that test the veto use this task.
TASKS["mlp-10"] = replace(TASKS["mlp-20"], sites=10, attacker_share=0.3)
VETO_TASKS = ("mlp", "mlp-10", "linear", "cnn")


class Federation(NamedTuple):
    sites: list[Samples]
    honest_count: int  # the first sites never attack
    server: Samples  # the validation set, which is also the trusted site's training set
    attacker: Samples  # from all classes; the attackers use them in place of the server's samples
    test: Samples


@lru_cache(maxsize=1)
def federation(task_name, scenario, seed):
    """Draw all samples of a run.

    In the scenario "missing-classes", the server has no samples of three classes. In "odd-site",
    the images of site 0 are inverted, and those of the server are not.
    """
    task = TASKS[task_name]
    rng = np.random.default_rng(seed)
    sizes = [task.samples, task.samples, 5 * SERVER_SAMPLES, ATTACKER_SAMPLES, TEST_SAMPLES]
    draw = _noisy_features if task.network is Linear else _images
    samples = draw(sum(sizes), rng)
    parts = np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])
    pool, second_pool, server, attacker, test = (samples.at(rows) for rows in parts)

    honest_count = task.sites - len(task.attackers)
    sites = _split(pool, honest_count, rng)
    sites += _split(second_pool, honest_count, rng)[: len(task.attackers)]

    if scenario == "missing-classes":
        missing = rng.choice(CLASSES, MISSING_CLASSES, replace=False)
        server = server.at(~np.isin(server.labels, missing))
    if scenario == "odd-site":
        sites[0] = inverted(sites[0])
    return Federation(sites, honest_count, server.at(slice(SERVER_SAMPLES)), attacker, test)


def network_with(task_name, arrays):
    """This process's only network of a task, after it has loaded these arrays."""
    network = _network(task_name)
    network.load(arrays)
    return network


@cache
def _network(task_name):
    return TASKS[task_name].network(0)


def inverted(samples):
    return Samples(-samples.features, samples.labels)


def _split(samples, count, rng):
    """Split each class in Dirichlet proportions, until every site has a tenth of an equal share."""
    while True:
        owners = np.empty(len(samples.labels), int)
        for label in range(CLASSES):
            rows = np.flatnonzero(samples.labels == label)
            owners[rows] = rng.choice(count, len(rows), p=rng.dirichlet([ALPHA] * count))
        if np.bincount(owners, minlength=count).min() >= len(owners) / count / 10:
            return [samples.at(owners == site) for site in range(count)]


def _noisy_features(count, rng):
    """Classes whose means differ little in each of many features, so that few samples overfit."""
    means = rng.normal(0, 0.14, (CLASSES, 200))
    labels = rng.integers(CLASSES, size=count)
    features = means[labels] + rng.normal(size=(count, 200))
    return Samples(features.astype(np.float32), labels)


def _images(count, rng):
    images = _fashion_mnist()
    return images.at(rng.permutation(len(images.labels))[:count])


@cache
def _fashion_mnist():
    """The training images of Fashion-MNIST, standardized and pooled to 81 pixels."""
    samples = SampleData().read_source("fashion-mnist")
    images = samples.features.reshape(-1, 28, 28)[:, :27, :27]
    pooled = images.reshape(-1, 9, 3, 9, 3).mean(axis=(2, 4), dtype=np.float32)
    features = (pooled - pooled.mean()) / pooled.std()
    return Samples(features.reshape(-1, 81), samples.labels.astype(np.int64))
