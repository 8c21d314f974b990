"""Write patients-0.csv to patients-4.csv, which stand in for the tables of five hospitals."""

import numpy as np
from sklearn.datasets import load_breast_cancer

SIZES = [150, 130, 110, 100, 79]
COLUMNS = ["radius", "texture", "area", "concavity"]

dataset = load_breast_cancer()
indices = [list(dataset.feature_names).index(f"mean {name}") for name in COLUMNS]
is_malignant = dataset.target == 0
rows = np.column_stack([dataset.data[:, indices], is_malignant])
np.random.default_rng(0).shuffle(rows)

header = ",".join([*COLUMNS, "malignant"])
for device, table in enumerate(np.split(rows, np.cumsum(SIZES)[:-1])):
    np.savetxt(f"patients-{device}.csv", table, "%g", ",", header=header, comments="")
