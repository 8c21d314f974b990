"""Write ten shards of digits, and a test set."""

import argparse
from pathlib import Path

import numpy as np
from sklearn.datasets import load_digits

SHARD_COUNT = 10  # must equal devices.count
TEST_SAMPLES = 450

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--shuffle", action="store_true", help="do not sort the samples by class")
options = parser.parse_args()

images, labels = load_digits(return_X_y=True)
records = np.empty(len(labels), [("image", np.float32, 64), ("label", np.int64)])
records["image"] = images / 16
records["label"] = labels
np.random.default_rng(0).shuffle(records)
test, train = np.split(records, [TEST_SAMPLES])

if options.shuffle:
    shards = np.array_split(train, SHARD_COUNT)
else:
    shards = [train[train["label"] == label] for label in range(SHARD_COUNT)]

Path("data").mkdir(exist_ok=True)
np.save("data/test.npy", test)
for k, shard in enumerate(shards):
    np.save(f"data/shard-{k}.npy", shard)
