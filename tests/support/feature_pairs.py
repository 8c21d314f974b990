"""A small experiment, and the features that can be added to it, alone or in pairs."""

from collections.abc import Iterator
from itertools import combinations

BASE = {
    "rounds": 6,
    "seed": 3,
    "devices": {"count": 9, "byzantine": [4]},
    "problem": {"kind": "softmax-regression", "data": "digits", "split": "label"},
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
    "rotating": ['coding={load=2, tasks="rotating"}'],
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
    "history-filter": ['aggregator={kind="history-filter", before=[{kind="arc"}]}'],
    "krum": ['aggregator={kind="krum"}'],
    "centered-clipping": ['aggregator={kind="centered-clipping"}'],
    "bucketing": ['aggregator={kind="median", before=[{kind="bucketing"}]}'],
    "omniscient": ['attack={kind="alie", z=1.5}'],
    "label-flip": ['attack={kind="label-flip"}'],
    "stateful-attack": ['attack={kind="replay", delay=2}'],
    "rejected-replies": ['attack={kind="non-finite"}'],
    "redraw": ["devices.byzantine=1", "devices.redraw=true"],
    "partial-participation": ["devices.per_round=7"],
    "missing-replies": [
        "network.compute_s=1",
        "network.groups.honest={devices=0, absences=[{from_s=1.5, for_s=1.2}]}",
        "network.groups.byzantine={devices=[4], absences=[{from_s=2.5, for_s=0.2}]}",
    ],
    "skipped-rounds": ["devices.quorum=9", 'devices.too_few="skip"'],
    "weights": ['problem.weights="samples"', "problem.sizes=[90,40,50,60,70,80,30,100,55]"],
    "audit": ["audit={per_round=3, closing=2}"],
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


def pairs() -> Iterator[tuple[str, str]]:
    """Yield each pair of features that set different keys."""
    for first, second in combinations(FEATURES, 2):
        if _keys(first).isdisjoint(_keys(second)):
            yield first, second


def assignments_of(*features: str) -> list[str]:
    """The --set assignments that add features to `BASE`."""
    assignments = [each for name in features for each in FEATURES[name]]
    if _OPTIMIZER in assignments:  # as in the presets
        assignments.append('attack.replaces="message"')
    return assignments


def _keys(feature: str) -> set[str]:
    return {assignment.partition("=")[0] for assignment in FEATURES[feature]}
