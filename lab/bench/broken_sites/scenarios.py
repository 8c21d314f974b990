"""The federations of the benchmark. A seed determines all of a federation's settings and data."""

from functools import cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.problems.datasets import dirichlet_split, read_samples

Array = NDArray[Any]

CLASSES = 10
IID_ALPHA = 100.0  # with this Dirichlet α, all sites have nearly the same classes
FAULTS = ("shifted labels", "unnormalized inputs", "100× learning rate", "zero updates")
AGGREGATORS: dict[str, dict[str, Any]] = {
    "mean": {"kind": "mean"},
    "NNM + trimmed mean": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "median": {"kind": "median"},
    "clipping + mean": {"kind": "mean", "before": [{"kind": "clipping", "limit": "median"}]},
}
# A setting is drawn from each list. Runs with 20 sites are rarer, because they take longer.
CHOICES: dict[str, list[Any]] = {
    "task": ["Fashion-MNIST", "digits", "noisy features"],
    "sites": [5, 5, 20],
    "alpha": [0.1, 0.5, IID_ALPHA],
    "sizes": ["similar", "unequal"],
    "training": ["SGD epoch", "10 SGD steps", "one full gradient", "Adam epoch"],
    "aggregator": list(AGGREGATORS),
    "weights": ["samples", "samples", "samples", "equal"],
}
_SAMPLES = 6000
_MIN_SITE_SAMPLES = 20
_MAX_SIZE_RATIO = 10  # the factor by which "unequal" sizes differ, on top of the Dirichlet split


class Scenario(NamedTuple):
    """A federation, in which the site `broken` has the `fault`, unless that is empty."""

    seed: int
    fault: str
    broken: int
    task: str
    sites: int
    alpha: float
    sizes: str
    training: str
    aggregator: str
    weights: str

    @classmethod
    def draw(cls, seed: int, fault: str) -> "Scenario":
        rng = np.random.default_rng([seed, 0])
        settings = {name: options[rng.integers(len(options))] for name, options in CHOICES.items()}
        return cls(seed, fault, broken=int(rng.integers(settings["sites"])), **settings)


class Dataset(NamedTuple):
    raw: Array  # the features before normalization
    normalized: Array
    labels: Array


@cache
def dataset(task: str) -> Dataset:
    if task == "noisy features":  # the classes overlap, so the gradients never become small
        rng = np.random.default_rng(0)
        labels = rng.integers(CLASSES, size=_SAMPLES)
        means = rng.normal(0, 0.2, (CLASSES, 100))
        raw = 50 + 10 * (means[labels] + rng.normal(size=(_SAMPLES, 100)))
    elif task == "digits":
        samples = read_samples("digits")
        labels = samples.labels
        raw = 16 * samples.features / samples.features.max()
    else:
        samples = read_samples("fashion-mnist")
        labels = samples.labels[:_SAMPLES]
        images = samples.features[:_SAMPLES].reshape(-1, 28, 28)[:, :27, :27]
        raw = images.reshape(-1, 9, 3, 9, 3).mean(axis=(2, 4))

    raw = raw.reshape(len(labels), -1).astype(np.float32)
    return Dataset(raw, (raw - raw.mean()) / raw.std(), labels.astype(np.intp))


def site_samples(scenario: Scenario) -> list[Array]:
    """The indices of each site's samples."""
    rng = np.random.default_rng([scenario.seed, 1])
    labels = dataset(scenario.task).labels
    while True:
        owners = dirichlet_split(labels, scenario.sites, scenario.alpha, rng)
        if np.bincount(owners).min() >= _MIN_SITE_SAMPLES / 2:
            break

    sites = [rng.permutation(np.flatnonzero(owners == site)) for site in range(scenario.sites)]
    if scenario.sizes == "similar":
        return sites
    fractions = rng.permutation(np.geomspace(1 / _MAX_SIZE_RATIO, 1, scenario.sites))
    return [
        own[: max(int(fraction * len(own)), _MIN_SITE_SAMPLES)]
        for own, fraction in zip(sites, fractions, strict=True)
    ]


def initial_model(scenario: Scenario) -> dict[str, Array]:
    """A linear classifier for the noisy features; otherwise a network with 32 hidden units."""
    rng = np.random.default_rng([scenario.seed, 2])
    inputs = dataset(scenario.task).raw.shape[1]
    widths = [inputs, CLASSES] if scenario.task == "noisy features" else [inputs, 32, CLASSES]

    model = {}
    for layer in range(len(widths) - 1):
        shape = widths[layer], widths[layer + 1]
        model[f"weight{layer}"] = rng.normal(0, shape[0] ** -0.5, shape).astype(np.float32)
        model[f"bias{layer}"] = np.zeros(shape[1], np.float32)
    return model
