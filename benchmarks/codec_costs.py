"""Measure the CPU time of each compressor, for the table in `comlad_cli.engines.processing`."""

import time
from collections.abc import Mapping
from functools import partial

import numpy as np

from benchmarks.harness import Rows, describe_machine, markdown
from comlad.algorithms.compression import COMPRESSORS, MASK_KEY_BYTES, Compressor, Draws, mask_for

_VALUES = 10**7
_REPEATS = 3
_QUANTIZERS = ("natural", "scaled-sign", "stochastic-quantization", "terngrad")
_SPARSIFIERS = ("top-k", "random-sparsification", "round-robin")
_TABLES: list[Mapping[str, object]] = [
    *({"kind": "identity", "dtype": dtype} for dtype in ("float32", "float16", "bfloat16")),
    *({"kind": "chunk-quantization", "bits": bits} for bits in (1, 2, 4, 8)),
    {"kind": "qsgd", "levels": 15},
    *({"kind": kind} for kind in _QUANTIZERS),
    *({"kind": kind, "keep": keep} for kind in _SPARSIFIERS for keep in (0.01, 0.3)),
    {"kind": "random-sparsification", "keep": 0.3, "index": "seeded"},
]


def measure() -> Rows:
    yield "compressor", "encode (ns per value)", "decode (ns per value)"
    for table in _TABLES:
        compressor = COMPRESSORS.read(table)
        seconds = [_seconds(compressor, seed) for seed in range(_REPEATS)]
        nanoseconds = 1e9 * np.min(seconds, axis=0) / _VALUES
        yield ", ".join(map(str, table.values())), *nanoseconds.tolist()


def _seconds(compressor: Compressor, seed: int) -> tuple[float, float]:
    """The time of one encoding and one decoding. Each gets a new mask, since masks are cached."""
    vector = np.random.default_rng(seed).standard_normal(_VALUES, np.float32)
    generator = partial(np.random.Generator, np.random.Philox(seed))
    encoding_key = (2 * seed).to_bytes(MASK_KEY_BYTES)
    decoding_key = (2 * seed + 1).to_bytes(MASK_KEY_BYTES)

    started = time.process_time()
    payload = compressor.compress(vector, Draws(generator, encoding_key))
    encoded = time.process_time()
    mask = mask_for(compressor, _VALUES, decoding_key)
    compressor.read(payload.value_bytes, payload.index_bytes, _VALUES, mask)
    return encoded - started, time.process_time() - encoded


if __name__ == "__main__":
    print(f"{markdown(measure())}\n\n{describe_machine()}")
