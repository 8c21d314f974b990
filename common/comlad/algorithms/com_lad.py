"""Com-LAD on one page: a reference implementation of Algorithm 2 of the LAD paper.

Li, Allouah, Guerraoui, Skoglund and Xiao, "Byzantine-Robust and Communication-Efficient Distributed
Training: Compressive and Cyclic Gradient Coding", arXiv 2603.28780. Equation numbers are the
paper's, and step numbers are ours. Keeping all Q coordinates gives LAD, which is Algorithm 1.

No run uses this module. Tests check that both engines compute the same model as `com_lad`, bit for
bit. CONTRIBUTING.md maps each step to the production code.

comlad differs from the paper in these details:

- Indices start at 0.
- Messages are rounded to float32, which is the default of comlad's compressors.
- Equation (5) sums the gradients in the order of their subsets, and divides by d afterwards.
- The paper allows any incorrect message. Here, an attack replaces the coded vector before its
  compression, as in the paper's experiments (Section VII-B), and the Byzantine devices are fixed.
- With load 1, an experiment redraws the tasks only if it sets `coding.tasks = "redrawn"`.
- In equation (4), f_k sums the losses of a subset. For a dataset, comlad's default is their mean.
"""

from collections.abc import Callable, Collection, Sequence

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.rng import (
    DeviceRandomStream,
    RandomStream,
    device_generator,
    device_key,
    long_subset,
    server_generator,
)

Floats = NDArray[np.float64]


def com_lad(
    model: Floats,
    *,
    gradient: Callable[[Floats, int], Floats],
    aggregate: Callable[[Floats, Generator], Floats],
    attack: Callable[[Floats, Floats], Floats],
    devices: int,
    byzantine: Collection[int],
    load: int,
    keep: int,
    learning_rates: Sequence[float],
    seed: int,
) -> Floats:
    """Train with cyclic gradient coding and random sparsification, and return x^T, shape (Q,).

    Args:
        model: x^0, the initial model, shape (Q,).
        gradient: Maps a model x and an index k to ∇f_k(x), the gradient of data subset k.
        aggregate: agg(·), the robust aggregator. It receives the messages, shape (N, Q), and a
            generator for breaking ties.
        attack: Maps a Byzantine device's own coded vector and the H honest ones, shape (H, Q), to
            an incorrect vector.
        devices: N, the number of devices and of data subsets.
        byzantine: B^t, the IDs of the N − H Byzantine devices.
        load: d, the number of gradients that a device computes per round.
        keep: Q̂, the number of coordinates that a device sends.
        learning_rates: γ^t for each of the T rounds.
        seed: The seed of the experiment.
    """
    honest = [i for i in range(devices) if i not in byzantine]

    # The task matrix Ŝ (Section IV) has d ones in its first row; the other rows are cyclic shifts.
    first_row = np.arange(devices) < load
    task_matrix = np.array([np.roll(first_row, shift) for shift in range(devices)])

    for t, learning_rate in enumerate(learning_rates):
        # Step 1: the server draws the task indices T_i^t and the permutation p^t (Section IV).
        rng = server_generator(seed, RandomStream.PLAN, t)
        tasks = rng.permutation(devices)
        permutation = rng.permutation(devices)

        coded = np.zeros((devices, len(model)))
        for i in range(devices):
            # Step 2: device i computes the gradient of subset p_k^t wherever ŝ(T_i^t, k) = 1.
            subsets = permutation[task_matrix[tasks[i]]]
            gradients = [gradient(model, subset) for subset in sorted(subsets)]

            # Step 3: it encodes the gradients as g_i^t, equation (5).
            coded[i] = sum(gradients) / load

        # Step 4: each Byzantine device replaces its vector (Section III-B).
        for i in byzantine:
            coded[i] = attack(coded[i], coded[honest])

        # Step 5: device i sends ĝ_i^t = C(g_i^t), equation (8).
        messages = np.zeros_like(coded)
        for i in range(devices):
            rng = device_generator(device_key(seed, i), DeviceRandomStream.COMPRESSION, t)
            messages[i] = sparsify(coded[i], keep, rng).astype(np.float32)

        # Step 6: the server aggregates the messages into ĝ^t, equation (11).
        update = aggregate(messages, server_generator(seed, RandomStream.AGGREGATION, t))

        # Step 7: it updates the model, equation (12).
        model = model - learning_rate * update
    return model


def sparsify(vector: Floats, keep: int, rng: Generator) -> Floats:
    """Random sparsification (Section V): keep Q̂ random coordinates, and scale them by Q/Q̂."""
    kept = draw_coordinates(len(vector), keep, rng)
    sparse = np.zeros_like(vector)
    sparse[kept] = vector[kept] * (len(vector) / keep)
    return sparse


def draw_coordinates(dimension: int, keep: int, rng: Generator) -> NDArray[np.intp]:
    """Draw Q̂ of Q coordinates uniformly at random."""
    # All methods have the same distribution. The engines choose among them in the same way.
    if dimension <= 256:
        return np.argsort(rng.random(dimension))[:keep]
    if dimension <= 2**20:
        return rng.choice(dimension, keep, replace=False, shuffle=False)
    return long_subset(rng, dimension, keep)
