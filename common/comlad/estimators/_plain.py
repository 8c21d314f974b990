"""The coded gradient itself, as in LAD and Com-LAD."""

from dataclasses import dataclass
from typing import Self

from comlad.estimators._base import BaseEstimator, require_compensated
from comlad.estimators._protocol import CompressionBounds


@dataclass(frozen=True, slots=True)
class Plain(BaseEstimator):
    """Compress the coded gradient itself, without state (LAD, Algorithms 1 and 2).

    Com-LAD's theory requires an unbiased compressor (Definition 2), because nothing that the
    compressor drops is sent later. With a local optimizer this is DiLoCo.

    Args:
        biased: Accept a biased compressor anyway, for example to use naive top-k SGD as a
            baseline for error feedback.
    """

    biased: bool = False

    def resolved(self, bounds: CompressionBounds) -> Self:
        if not self.biased:
            require_compensated(bounds)
        return self
