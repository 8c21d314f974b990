from pathlib import Path

import numpy as np
from nvflare.app_common.np.recipes.fedavg import NumpyFedAvgRecipe
from nvflare.recipe import SimEnv

from comlad.adapters.nvflare import RobustAggregator

aggregator = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}
samples = {"site-1": 500, "site-2": 300, "site-3": 150, "site-4": 50}
recipe = NumpyFedAvgRecipe(
    model=[0.0] * 5,
    min_clients=4,
    num_rounds=2,
    train_script="client.py",
    aggregator=RobustAggregator(aggregator, f=0.3, samples=samples),
    key_metric="",
)
run = recipe.execute(SimEnv(num_clients=4, workspace_root=str(Path("out").absolute())))
print("model:", np.load(next(Path(run.get_result()).rglob("server.npy"))).round(2))
