"""Gradient codes, which assign data subsets to devices and combine their gradients."""

from comlad.coding._cyclic import Cyclic, possible_subsets
from comlad.coding._draco import DracoCyclic, DracoRepetition
from comlad.coding._protocol import (
    Coding,
    DecodableCoding,
    DecodingResult,
    ReceivedVectors,
    coded_dtype,
)
from comlad.config import Registry

__all__ = [
    "CODINGS",
    "Coding",
    "Cyclic",
    "DecodableCoding",
    "DecodingResult",
    "DracoCyclic",
    "DracoRepetition",
    "ReceivedVectors",
    "coded_dtype",
    "possible_subsets",
]

CODINGS: Registry[Coding] = Registry(
    "codings",
    Coding,
    {"cyclic": Cyclic, "draco-cyclic": DracoCyclic, "draco-repetition": DracoRepetition},
)
