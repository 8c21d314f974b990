"""FLTrust: weight the vectors by their agreement with a trusted vector."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._distances import norms
from comlad.aggregation._nearest import DeviceId, trusted_row
from comlad.aggregation._protocol import Context, NeedsOneVector, checked_count
from comlad.config import Validated


@dataclass(frozen=True, slots=True)
class FLTrust(NeedsOneVector, Validated):
    """A mean weighted by the cosine similarity to a trusted vector (Cao et al., NDSS 2021).

    "FLTrust: Byzantine-robust Federated Learning via Trust Bootstrapping", Algorithm 2. Every other
    vector is scaled to the norm of the trusted vector, and has the weight max(cosine, 0). If all
    weights are 0, which the paper leaves open, the result is the trusted vector.

    The paper's server trains on a root dataset of about 100 samples from all classes. Here the
    server's operator runs one device on that dataset. A round without its vector is skipped.
    If the server distributes the data, the root dataset is that device's task in each round.

    It does not depend on f, and needs no honest majority: the result is never longer than the
    trusted vector, and never points against it. It has no κ, and an attacker that aligns its
    vector with the trusted one can still plant a backdoor.

    Args:
        trusted: The ID of the device with the root dataset.
    """

    trusted: DeviceId

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        checked_count(self, vectors, context)
        root, lengths = trusted_row(self.trusted, context), norms(vectors)
        divisors = np.where(lengths > 0, lengths, np.inf)
        direction, total, weights = vectors[root] / divisors[root, None], 0.0, 0.0
        # Normalize each row first, since a product with a huge vector could overflow.
        for row in np.delete(np.arange(len(vectors)), root):
            unit = vectors[row] / divisors[row, None]
            if (cosine := float(unit @ direction)) > 0:
                total, weights = total + cosine * unit, weights + cosine
        return np.array(total * (lengths[root] / weights) if weights else vectors[root], np.float64)
