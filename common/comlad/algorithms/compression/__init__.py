"""Compressors C(·) for the updates that devices send, and their wire formats.

A `Compressor` turns a vector into a `Payload`, and checks and decodes the bytes of a payload on the
server. Quantizers shorten every value, sparsifiers drop coordinates, and a chain combines the two.
The built-in compressors are selected by kind from `COMPRESSORS`.

The modules of this package write g for the vector to compress, Q for its dimension, and g_q for its
coordinate q. Two constants bound the error of a compressor:

- An unbiased compressor has the *variance bound* δ if E‖C(g) − g‖² ≤ δ‖g‖².
- A contractive compressor has the *contraction factor* α > 0 if E‖C(g) − g‖² ≤ (1 − α)‖g‖².
"""

from comlad.algorithms.compression._blockwise import (
    blocks_to_check,
    compressor_input,
    decodes_in_blocks,
    encode_blocks,
    lazy_decoded,
    read_encoded,
    read_signs,
)
from comlad.algorithms.compression._chain import (
    PayloadSize,
    chain_compressors,
    chain_stages,
    expected_size,
    first_stage_capabilities,
    keep_for_bits,
    stages_with_integer_keep,
    with_default_dtype,
)
from comlad.algorithms.compression._chunk_quantization import ChunkQuantization
from comlad.algorithms.compression._declarations import check_declarations
from comlad.algorithms.compression._float_types import Identity, Natural
from comlad.algorithms.compression._interface import (
    MASK_KEY_BYTES,
    NO_ATTACHMENTS,
    RUN_KEY_BYTES,
    SAMPLES_BYTES,
    Attachments,
    Buffer,
    Compressor,
    CompressorCapabilities,
    Draws,
    HasErrorBounds,
    HasMaskKeys,
    HasScales,
    Payload,
    Sparsifier,
    SupportsMask,
    compress_all,
    is_identity,
    mask_for,
    mask_scope,
    matches_its_bytes,
    preserved_structure,
    read_all,
    round_mask_key,
)
from comlad.algorithms.compression._intervals import ChecksIndices, ChecksValues
from comlad.algorithms.compression._layerwise import LayerwiseCompressor, bind_tensors
from comlad.algorithms.compression._overlap import stage_overlaps
from comlad.algorithms.compression._quantizers import (
    Qsgd,
    ScaledSign,
    StochasticQuantization,
    TernGrad,
)
from comlad.algorithms.compression._random_sparsification import RandomSparsification, RoundRobin
from comlad.algorithms.compression._rice import (
    decode_indices,
    encode_indices,
    max_index_bytes,
    mean_index_bytes,
)
from comlad.algorithms.compression._tolerance import could_produce
from comlad.algorithms.compression._top_k import TopK
from comlad.plugins.registry import Registry

__all__ = [
    "COMPRESSORS",
    "MASK_KEY_BYTES",
    "NO_ATTACHMENTS",
    "RUN_KEY_BYTES",
    "SAMPLES_BYTES",
    "Attachments",
    "Buffer",
    "ChecksIndices",
    "ChecksValues",
    "ChunkQuantization",
    "Compressor",
    "CompressorCapabilities",
    "Draws",
    "HasErrorBounds",
    "HasMaskKeys",
    "HasScales",
    "Identity",
    "LayerwiseCompressor",
    "Natural",
    "Payload",
    "PayloadSize",
    "Qsgd",
    "RandomSparsification",
    "RoundRobin",
    "ScaledSign",
    "Sparsifier",
    "StochasticQuantization",
    "SupportsMask",
    "TernGrad",
    "TopK",
    "bind_tensors",
    "blocks_to_check",
    "chain_compressors",
    "chain_stages",
    "check_declarations",
    "compress_all",
    "compressor_input",
    "could_produce",
    "decode_indices",
    "decodes_in_blocks",
    "encode_blocks",
    "encode_indices",
    "expected_size",
    "first_stage_capabilities",
    "is_identity",
    "keep_for_bits",
    "lazy_decoded",
    "mask_for",
    "mask_scope",
    "matches_its_bytes",
    "max_index_bytes",
    "mean_index_bytes",
    "preserved_structure",
    "read_all",
    "read_encoded",
    "read_signs",
    "round_mask_key",
    "stage_overlaps",
    "stages_with_integer_keep",
    "with_default_dtype",
]

COMPRESSORS: Registry[Compressor] = Registry(
    "compressors",
    Compressor,
    {
        "identity": Identity,
        "chunk-quantization": ChunkQuantization,
        "natural": Natural,
        "qsgd": Qsgd,
        "random-sparsification": RandomSparsification,
        "scaled-sign": ScaledSign,
        "stochastic-quantization": StochasticQuantization,
        "terngrad": TernGrad,
        "top-k": TopK,
        "round-robin": RoundRobin,
    },
)
