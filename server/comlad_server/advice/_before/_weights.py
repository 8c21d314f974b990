"""Warnings about [problem] weights with a robust aggregator.

Scaled weights multiply each subset's gradient by its share of the samples. A device that keeps
small subsets therefore always sends short vectors. A robust aggregator may group those with the
attackers' short vectors, and discard the honest updates that carry most of the gradient.
"""

from collections.abc import Iterator

import numpy as np

from comlad.algorithms.coding import task_mode
from comlad.errors import Notice
from comlad.problems.datasets import SampleData
from comlad_server.setup import PreparedRun

# Of two parallel vectors whose norms differ by more than this factor, the shorter one is closer to
# zero than to the longer one.
_MAX_SIZE_RATIO = 2


def sample_weight_warnings(prepared: PreparedRun) -> list[Notice]:
    """Warn about the sample counts of devices whose data is on this machine.

    A server learns the counts only when its devices join, so `before_run` omits these warnings.
    """
    experiment = prepared.experiment
    weighting = experiment.weighting(prepared.samples)
    return weighting.warnings(experiment.aggregator)


def scaled_weight_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn if scaled weights make some devices' updates much shorter than others in every round.

    Warns:
        scaled-weights-help-attackers: Devices with few samples send updates with small norms, so a
            robust aggregator may side with attackers that do the same.
            Fix: Set `problem.weights = "equal"`.
    """
    experiment = prepared.experiment
    problem = experiment.problem
    if not isinstance(problem, SampleData) or problem.weights != "scaled":
        return
    expects_attackers = experiment.devices.tolerated_per_round > 0
    is_robust = experiment.aggregator.uses_f and not experiment.is_undefended
    has_fixed_tasks = task_mode(experiment.coding) == "fixed"
    if not (expects_attackers and is_robust and has_fixed_tasks and experiment.rounds > 0):
        return

    sizes = np.array(prepared.sizes)
    if sizes.size == 0:  # a custom objective may not count its samples
        return
    devices = np.arange(len(sizes))
    subsets = experiment.coding.subsets(devices, devices)  # one row for each device
    samples_by_device = sizes[subsets].sum(axis=1)
    if samples_by_device.max() > _MAX_SIZE_RATIO * samples_by_device.min():
        # The text does not depend on the split, so that a study shows it only once.
        yield Notice(
            "scaled-weights-help-attackers",
            f'[problem] weights = "scaled": some devices have more than {_MAX_SIZE_RATIO} times as '
            "many samples as others, so the small devices send short updates, and the aggregator "
            'may side with attackers that do the same; set problem.weights = "equal"',
        )
