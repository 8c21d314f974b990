"""Run every feature alone and in every pair, and record the model and the byte totals.

    python tests/feature_pairs.py    # rewrites tests/recorded/feature_pairs.json

A changed digest changes the results of users' experiments. Understand the difference before you
record it, and explain it in the commit message.
"""

import hashlib
import json
from collections.abc import Iterator
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

from comlad.config import with_assignments
from comlad.errors import ConfigError
from comlad.experiment import prepare, read_experiment
from comlad.runs import Participation, model_sha256
from comlad.session import Simulation

RECORDING = Path(__file__).parent / "recorded" / "feature_pairs.json"

BASE = {
    "rounds": 6,
    "seed": 3,
    "devices": {"count": 9, "byzantine": [4]},
    "problem": {"kind": "softmax-regression", "data": "digits"},
    "coding": {"tasks": "fixed"},
    "aggregator": {"kind": "trimmed-mean"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 0.5},
    "evaluation": {"every": 6, "distances": 2},
}
_OPTIMIZER = 'local={steps=2, optimizer={kind="sgd", learning_rate=0.1, momentum=0.5, clip=1.0}}'
_CLIPPED_SENDERS = 'aggregator={kind="mean-of-senders", before=[{kind="clipping", limit="median"}]}'
_RAND_K = 'kind="random-sparsification", keep'

# Each feature is a list of --set assignments. Two features that set the same key form no pair.
FEATURES = {
    "lad": ['coding={load=3, tasks="redrawn"}'],
    "draco-cyclic": ['coding={kind="draco-cyclic", load=3}'],
    "draco-repetition": ['coding={kind="draco-repetition", load=3}'],
    "minibatches": ["sampling.batch_size=8"],
    "local-steps": ["local={steps=3, learning_rate=0.1}"],
    "diloco": [_OPTIMIZER, "sampling.batch_size=8", 'estimator={kind="plain"}'],
    "sparseloco": [
        *(_OPTIMIZER, "sampling.batch_size=8", 'estimator={kind="ef14", decay=0.9}'),
        *('compressor={kind="top-k", keep=0.05}', _CLIPPED_SENDERS),
    ],
    "round-robin": [
        *(_OPTIMIZER, "sampling.batch_size=8", 'estimator={kind="ef14", decay=0.8, into="model"}'),
        'compressor=[{kind="round-robin", keep=0.25}, {kind="chunk-quantization", bits=2}]',
    ],
    "rand-k": [f"compressor={{{_RAND_K}=0.3}}"],
    "sparse-rand-k": [f"compressor={{{_RAND_K}=0.05}}"],
    "seeded-mask": [f'compressor={{{_RAND_K}=0.3, index="seeded"}}'],
    "common-mask": [f'compressor={{{_RAND_K}=0.3, index="common"}}'],
    "qsgd": ['compressor={kind="qsgd", levels=100}'],
    "bfloat16": ['compressor={dtype="bfloat16"}'],
    "momentum": ['estimator={kind="momentum"}'],
    "ef14": ['estimator={kind="ef14"}', 'compressor={kind="top-k", keep=0.05}'],
    "ef21": ['estimator={kind="ef21", start="warm"}', 'compressor={kind="top-k", keep=0.1}'],
    "dm21": ['estimator={kind="byz-dm21"}', 'compressor={kind="top-k", keep=0.1}'],
    "vr-dm21": ['estimator={kind="byz-vr-dm21"}'],
    "marina": ['estimator={kind="byz-vr-marina", probability=0.3}'],
    "dasha-page": ['estimator={kind="byz-dasha-page", probability=0.3}'],
    "diana": ['estimator={kind="diana"}'],
    "rosdhb": ['estimator={kind="rosdhb"}'],
    "nnm": ['aggregator={kind="trimmed-mean", before=[{kind="nnm"}]}'],
    "krum": ['aggregator={kind="krum"}'],
    "centered-clipping": ['aggregator={kind="centered-clipping"}'],
    "bucketing": ['aggregator={kind="median", before=[{kind="bucketing"}]}'],
    "omniscient": ['attack={kind="alie"}'],
    "label-flip": ['attack={kind="label-flip"}'],
    "stateful-attack": ['attack={kind="replay", delay=2}'],
    "rejected-replies": ['attack={kind="non-finite"}'],
    "redraw": ["devices.byzantine=1", "devices.redraw=true"],
    "partial-participation": ["devices.per_round=7"],
    "missing-replies": [],
    "skipped-rounds": ["devices.quorum=9", 'devices.too_few="skip"'],
    "weights": ['problem.weights="samples"', "problem.sizes=[90,40,50,60,70,80,30,100,55]"],
    "audit": ["audit={per_round=3, closing=2}"],
    "privacy": ["privacy={epsilon=8.0}"],
    "adam": ['step={kind="adam", learning_rate=0.05}'],
    "server-momentum": ["step={learning_rate=0.3, momentum=0.5}"],
    "compressed-downlink": ["downlink.bits=2"],
    "sparse-downlink": ["downlink.bits=8", "downlink.keep=0.2"],
    "float16-downlink": ['downlink.dtype="float16"'],
    "delta-downlink": ["downlink.delta=true"],
    "own-subsets": ['downlink.permutation="own"'],
    # From 2^18 parameters on, replies are aggregated without a matrix.
    "large-model": ['problem={kind="quadratic", dimension=270000}', "rounds=4"],
}
# The devices whose replies are missing in each round of "missing-replies".
_MISSING = {1: {0}, 2: {0, 4}, 3: {7}}


def pairs() -> Iterator[tuple[str, ...]]:
    """Yield each feature alone, then each pair whose features set different keys."""
    yield from combinations(FEATURES, 1)
    for pair in combinations(FEATURES, 2):
        first, second = ({each.partition("=")[0] for each in FEATURES[name]} for name in pair)
        if first.isdisjoint(second):
            yield pair


def run(features: tuple[str, ...]) -> list[Any] | None:
    """The model's digest and norm, and the byte totals of a run; None if it is refused.

    The totals are the payload and message bytes of the uplink, then those of the downlink.
    """
    assignments = [each for name in features for each in FEATURES[name]]
    recorded = None
    if "missing-replies" in features:
        recorded = [Participation(frozenset(_MISSING.get(round, ()))) for round in range(20)]
    if _OPTIMIZER in assignments:  # as in the presets
        assignments.append('attack.replaces="message"')
    try:
        prepared = prepare(read_experiment(with_assignments(BASE, assignments)))
        simulation = Simulation(prepared, per_process=2, participation=recorded)
        while not simulation.session.is_over:
            simulation.record(simulation.run_round())
    except ConfigError:
        return None
    model = simulation.session.state.model
    sent = simulation.session.totals.bytes
    totals = [sent[way][layer] for way in ("up", "down") for layer in ("payload", "message")]
    return [model_sha256(model)[:16], float(np.linalg.norm(model)), *totals]


def arithmetic() -> str:
    """The digest of operations whose rounding depends on the processor and the libraries."""
    matrix = np.random.default_rng(0).normal(0, 1, (60, 70))
    results = matrix @ matrix.T, matrix.T @ matrix[:, 0], np.exp(matrix), np.log1p(matrix**2)
    return hashlib.sha256(b"".join(result.tobytes() for result in results)).hexdigest()


def main() -> None:
    with threadpool_limits(1):
        table = {"arithmetic": arithmetic()} | {" + ".join(each): run(each) for each in pairs()}
    lines = [f"{json.dumps(name)}: {json.dumps(result)}" for name, result in table.items()]
    RECORDING.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
