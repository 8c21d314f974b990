"""Compressors that know the model's tensors, such as top-k per layer or a low-rank approximation.

Both sides must agree on the tensors in every method, so they are part of the compressor itself. The
server and each device derive them from their own model; no message contains them.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Self, cast

from comlad.algorithms.compression._chain import chain_compressors, chain_stages
from comlad.algorithms.compression._interface import Compressor, CompressorCapabilities
from comlad.arrays.named_tensors import NO_MODEL, NamedTensors, TensorSource
from comlad.config.fields import NOT_A_KEY
from comlad.errors import ConfigError


@dataclass(frozen=True)
class LayerwiseCompressor:
    """The base class of compressors that read `self.tensors`."""

    _tensors: NamedTensors | None = field(
        default=None, kw_only=True, repr=False, compare=False, metadata=NOT_A_KEY
    )

    capabilities = CompressorCapabilities(uses_tensors=True)

    @property
    def tensors(self) -> NamedTensors:
        """The tensors of the uncompressed vector, for every method that is given its length.

        Raises:
            ConfigError: `with_tensors` has not been called, as in `__post_init__`.
        """
        if self._tensors is None:
            return NO_MODEL()
        return self._tensors

    def with_tensors(self, tensors: NamedTensors) -> Self:
        """Return a copy for vectors with these tensors. A run calls this before it starts."""
        return replace(self, _tensors=tensors)


def bind_tensors(compressor: Compressor, load_tensors: TensorSource) -> Compressor:
    """Give the tensors of the uncompressed vector to a compressor that declares `uses_tensors`.

    Raises:
        ConfigError: The tensors are unknown, or the second stage of a chain needs them.
    """
    first, *later_stages = chain_stages(compressor)
    for stage in later_stages:
        if CompressorCapabilities.of(stage).uses_tensors:
            message = (
                f"{type(stage).__name__} needs the model's tensors, but stage 2 receives only the "
                "values that stage 1 keeps; use it on its own"
            )
            raise ConfigError(message, key="compressor", code="conflict")

    if not CompressorCapabilities.of(first).uses_tensors:
        return compressor
    bound = cast("Any", first).with_tensors(load_tensors())
    return chain_compressors([bound, *later_stages])
