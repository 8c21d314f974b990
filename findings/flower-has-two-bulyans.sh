#!/usr/bin/env bash
# Flower 1.42.0 has two Bulyan strategies, which give different aggregates for the same updates.
# flwr.server.strategy.Bulyan follows the paper: it selects Krum's winner, removes it, and repeats.
# flwr.serverapp.strategy.Bulyan, its replacement for the Message API, scores all updates once and
# keeps the best n - 2f. Migrating an app therefore changes its aggregator without a warning.
#
# Seen, with n = 11, f = 2 and 20 sets of Gaussian updates:
#   18 of 20 differ, by up to 1.97 in a coordinate
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --no-compile flwr==1.42.0 numpy==2.4.6

cat >compare.py <<'PY'
import logging

import numpy as np
from flwr.app import ArrayRecord, Message, Metadata, MetricRecord, RecordDict
from flwr.common import Code, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server.strategy import Bulyan as OldBulyan
from flwr.serverapp.strategy import Bulyan as NewBulyan

logging.getLogger("flwr").setLevel(logging.ERROR)


def old(updates):
    results = [
        (None, FitRes(Status(Code.OK, ""), ndarrays_to_parameters([x]), 1, {})) for x in updates
    ]
    strategy = OldBulyan(num_malicious_clients=2, to_keep=0)
    return parameters_to_ndarrays(strategy.aggregate_fit(1, results, [])[0])[0]


def new(updates):
    replies = [
        Message(
            RecordDict({"arrays": ArrayRecord([x]), "metrics": MetricRecord({"num-examples": 1})}),
            metadata=Metadata(1, str(i), i, 0, "", "", 0.0, 60.0, "train"),
        )
        for i, x in enumerate(updates)
    ]
    return NewBulyan(num_malicious_nodes=2).aggregate_train(1, replies)[0].to_numpy_ndarrays()[0]


cases = np.random.default_rng(0).normal(size=(20, 11, 5))
gaps = [np.abs(old(updates) - new(updates)).max() for updates in cases]
print(f"{sum(gap > 1e-9 for gap in gaps)} of 20 differ, by up to {max(gaps):.2f} in a coordinate")
PY

venv/bin/python compare.py | tee seen
diff - seen <<'OUT'
18 of 20 differ, by up to 1.97 in a coordinate
OUT
