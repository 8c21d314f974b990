"""A custom problem that reads its data from each host's files."""

from dataclasses import dataclass
from hashlib import file_digest

import numpy as np

from comlad.problems import Data, Objective


@dataclass(frozen=True)
class Sharded:
    def load(self, subsets, seed):
        return Data({"subsets": np.arange(subsets)})

    def objective(self, data):
        return Distance(data.train["subsets"])


class Distance(Objective):
    """The squared distance from the rows of shards/0.npy, shards/1.npy and so on."""

    dimension = 10

    def __init__(self, subsets):
        self.paths = [f"shards/{subset}.npy" for subset in subsets]

    def data_digest(self, subset):
        with open(self.paths[subset], "rb") as file:
            return file_digest(file, "sha256").digest()

    def gradients(self, model, subsets):
        return np.array([model - np.load(self.paths[k]).mean(axis=0) for k in subsets])

    def loss(self, model):
        return float(np.mean([((model - np.load(path)) ** 2).mean() for path in self.paths]))
