"""Byz-DM21 and Byz-VR-DM21 on one page: a reference implementation.

Li, Liu and Yi, "Accelerating Byzantine-Robust Distributed Learning with Compressed Communication
via Double Momentum and Variance Reduction", AISTATS 2026, arXiv 2603.15144.

We did not have the paper's full text, so we cannot cite its equation numbers, and the letters and
step numbers are ours. Byz-VR-DM21 follows the class `VRDoubleMomentumWorker` of the authors' code
(github.com/Lee418268753/Byzantine-Double_Momentum). Both double-momentum classes of that code
reduce the variance, so plain Byz-DM21 follows the abstract and EF21-SGD2M (arXiv 2305.15155).

No run uses this module. Tests check that both engines compute the same model as `byz_dm21`, bit for
bit. CONTRIBUTING.md maps each step to the production code.

comlad makes these choices, which may differ from the paper's:

- All state starts at zero, as in `VRDoubleMomentumWorker`. The authors' other class starts it at
  the first gradient, which an experiment selects with `estimator.start = "warm"`.
- Messages are rounded to float32 before either side adds them to g_i.
- An attack replaces u_i before error feedback. In the authors' code, it replaces the message.
- Minibatches are independent between rounds, whereas the authors' code iterates over epochs.

The learning rate γ has a stability limit, which is our derivation and not a claim of the paper. On
f(x) = Lx²/2, without noise, compression or attackers, steps 2 to 8 are a linear recursion. With
β = 1 − η, it converges if all roots of its characteristic polynomial are inside the unit circle:

    Byz-DM21:     (z − 1)(z − β)² + γLη²z²        γL < min(η(2 − η)/(1 − η)², 2(2 − η)²/η²)
    Byz-VR-DM21:  (z − β)((z − 1)(z − β) + γLηz)  γL < 2(2 − η)/η

The limits on the right follow from Jury's criterion. For η = 0.1, they are 0.235 and 38.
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
    server_generator,
)

Floats = NDArray[np.float64]


def byz_dm21(
    model: Floats,
    *,
    gradient: Callable[[Floats, int, NDArray[np.intp]], Floats],
    compress: Callable[[Floats, Generator], Floats],
    aggregate: Callable[[Floats, Generator], Floats],
    attack: Callable[[Floats, Floats], Floats],
    sample_counts: Sequence[int],
    byzantine: Collection[int],
    batch_size: int,
    eta: float,
    variance_reduction: bool,
    learning_rates: Sequence[float],
    seed: int,
) -> Floats:
    """Train with double momentum and error feedback, and return the final model, shape (Q,).

    Args:
        model: x_0, the initial model, shape (Q,).
        gradient: Maps a model x, a device i and the indices ξ of a minibatch to ∇f_i(x; ξ).
        compress: C, a contractive compressor such as `top_k`. It receives a vector and a generator.
        aggregate: The robust aggregator. It receives the estimates g_i, shape (n, Q), and a
            generator for breaking ties.
        attack: Maps a Byzantine device's own u_i and those of the H honest devices, shape (H, Q),
            to an incorrect vector.
        sample_counts: The number of samples on each of the n devices.
        byzantine: The IDs of the Byzantine devices.
        batch_size: b, the number of samples in a minibatch. A device with fewer uses all of them.
        eta: η, the weight of the new vector in both momenta.
        variance_reduction: True for Byz-VR-DM21, and False for Byz-DM21.
        learning_rates: γ_t for each of the T rounds.
        seed: The seed of the experiment.
    """
    devices = len(sample_counts)
    honest = [i for i in range(devices) if i not in byzantine]

    v = np.zeros((devices, len(model)))  # the first momentum of each device
    u = np.zeros_like(v)  # the second momentum
    g = np.zeros_like(v)  # the estimate of u_i; device i and the server hold equal copies
    previous_model = model

    for t, learning_rate in enumerate(learning_rates):
        for i, count in enumerate(sample_counts):
            # Step 1: device i draws a minibatch ξ, and computes s = ∇f_i(x_t; ξ).
            rng = device_generator(device_key(seed, i), DeviceRandomStream.SAMPLING, t)
            batch = rng.choice(count, min(batch_size, count), replace=False, shuffle=False)
            s = gradient(model, i, batch)

            # Step 2: it updates the first momentum.
            if variance_reduction and t > 0:
                # STORM (arXiv 1905.10018) needs the same minibatch at the previous model.
                s_previous = gradient(previous_model, i, batch)
                v[i] = s + (1 - eta) * (v[i] - s_previous)
            else:
                v[i] = (1 - eta) * v[i] + eta * s

            # Step 3: it updates the second momentum (EF21-SGD2M).
            u[i] = (1 - eta) * u[i] + eta * v[i]

        # Step 4: each Byzantine device replaces the vector that g_i tracks.
        targets = u.copy()
        for i in byzantine:
            targets[i] = attack(u[i], u[honest])

        for i in range(devices):
            # Step 5: device i sends c_i = C(u_i − g_i), as in EF21 (arXiv 2106.05203).
            rng = device_generator(device_key(seed, i), DeviceRandomStream.COMPRESSION, t)
            message = compress(targets[i] - g[i], rng).astype(np.float32)

            # Step 6: the device and the server both add c_i to g_i.
            g[i] = g[i] + message

        # Step 7: the server aggregates the estimates g_i, not the messages.
        update = aggregate(g, server_generator(seed, RandomStream.AGGREGATION, t))

        # Step 8: it updates the model.
        previous_model = model
        model = model - learning_rate * update
    return model


def top_k(vector: Floats, keep: int) -> Floats:
    """Keep the k coordinates of largest magnitude; ties go to the lowest index."""
    kept = np.argsort(-np.abs(vector), kind="stable")[:keep]
    sparse = np.zeros_like(vector)
    sparse[kept] = vector[kept]
    return sparse
