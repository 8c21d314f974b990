"""Compute the mean, the variance and a histogram of all sites' data, which stays on the sites.

The "model" holds the statistics. FedAvg weights each site by its sample count, so its average is
the statistic of the pooled data. The variance needs the global mean, and thus a second round.
"""

import numpy as np

import comlad  # comlad

COLUMNS = ["age", "systolic pressure"]
AGE_BINS = np.arange(0, 121, 10)
NEEDS_GLOBAL_MODEL = "the variance needs the global model; remove overlap and error feedback"


def build_model():
    return {
        "mean": np.zeros(len(COLUMNS)),
        "variance": np.zeros(len(COLUMNS)),
        "age_histogram": np.zeros(len(AGE_BINS) - 1),  # the fraction of the patients in each bin
    }


def load_data(site):
    """One row per patient. The sites differ in their size and in their patients' age."""
    rng = np.random.default_rng(site)
    ages = rng.uniform(20 + 10 * site, 70 + 10 * site, size=100 * (site + 1))
    pressures = rng.normal(100 + ages / 2, 10)
    return np.column_stack([ages, pressures])


def main():
    model = build_model()

    with comlad.join(model) as run:  # comlad
        data = load_data(run.device)  # comlad
        for round in run:  # comlad
            if not round.has_global_model:  # comlad
                raise SystemExit(NEEDS_GLOBAL_MODEL)  # comlad
            model["variance"] = np.mean((data - model["mean"]) ** 2, axis=0)
            model["mean"] = data.mean(axis=0)
            model["age_histogram"] = np.histogram(data[:, 0], AGE_BINS)[0] / len(data)
            round.send(samples=len(data))  # comlad


if __name__ == "__main__":
    main()
