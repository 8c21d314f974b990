"""Select the data subsets that a device process needs, with their samples or their digests."""

from collections.abc import Mapping, Sequence
from typing import cast

import numpy as np

from comlad.algorithms.coding import possible_subsets
from comlad.problems import Arrays, ScaledObjective
from comlad.problems.datasets import select_subsets
from comlad_server.setup.loaded import LoadedRun


def subsets_for(run: LoadedRun, devices: Sequence[int]) -> tuple[int, ...] | range:
    """Return the indices of all data subsets that may be assigned to these devices."""
    count = run.experiment.devices.count
    needs_all = run.experiment.reassigns_subsets or not run.data.train
    # Only a `ScaledObjective` can be split. `hasattr` is faster than a Protocol check.
    if needs_all or not hasattr(run.objective, "scales"):
        return range(count)
    subsets = possible_subsets(run.experiment.coding, devices, count)
    return range(count) if len(subsets) == count else tuple(subsets.tolist())


def data_digests_for(run: LoadedRun, devices: Sequence[int]) -> Mapping[int, int]:
    """The `data_digests` of the subsets that may be assigned to these devices."""
    digests = run.data_digests
    if not digests or run.experiment.reassigns_subsets:
        return digests
    subsets = possible_subsets(run.experiment.coding, devices, run.experiment.devices.count)
    return {subset: digests[subset] for subset in subsets.tolist() if subset in digests}


def training_data(run: LoadedRun, subsets: Sequence[int]) -> Arrays:
    """The training data of the subsets that `subsets_for` returned."""
    if len(subsets) == run.experiment.devices.count or not run.data.train:
        return run.data.train
    scales = cast("ScaledObjective", run.objective).scales
    return select_subsets(run.data.train, np.array(subsets), scales)
