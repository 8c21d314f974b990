"""A custom problem that supports [privacy]: estimate the mean of the samples."""

from dataclasses import dataclass

import numpy as np

from comlad.problems import Objective, ObjectiveCapabilities, clipped_sum
from comlad.problems.datasets import SampleData


@dataclass(frozen=True)
class Center(SampleData):
    def objective(self, data):
        return Distances(data.train)


class Distances(Objective):
    capabilities = ObjectiveCapabilities(clips_each_record=True)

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

    def clipped_gradients(self, model, subsets, clips):
        sums = np.empty((len(subsets), len(model)))
        for row, k in zip(sums, subsets, strict=True):
            own = self.members[k]
            row[:] = clipped_sum(model - self.rows[own], np.ones((len(own), 1)), clips[own])
        return sums
