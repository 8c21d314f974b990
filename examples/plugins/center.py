"""A custom problem: estimate the mean of the samples."""

from dataclasses import dataclass

import numpy as np

from comlad.problems import Objective
from comlad.problems.datasets import SampleData


@dataclass(frozen=True)
class Center(SampleData):
    def objective(self, data):
        return Distances(data.train)


class Distances(Objective):
    def __init__(self, train):
        self.rows = train["features"].reshape(len(train["labels"]), -1)
        self.sizes, self.scales = train["sizes"], 1 / np.maximum(train["sizes"], 1)
        self.members = np.split(np.arange(len(self.rows)), np.cumsum(self.sizes))

    @property
    def dimension(self):
        return self.rows.shape[1]

    def loss(self, model):
        return float(((model - self.rows) ** 2).sum(axis=1).mean() / 2)

    def gradients(self, model, subsets):
        return np.array([model - self.rows[self.members[k]].mean(axis=0) for k in subsets])
