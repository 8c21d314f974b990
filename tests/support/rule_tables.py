"""Tables of every rule and pre-aggregation; also for tests in the environment of Flower."""

from typing import Any

RULES: list[dict[str, Any]] = [
    {"kind": "mean"},
    {"kind": "mean-of-senders"},
    {"kind": "trimmed-mean"},
    {"kind": "trimmed-mean", "trim": 1},
    {"kind": "trimmed-mean", "trim": 0.25},
    {"kind": "median"},
    {"kind": "majority-vote"},
    {"kind": "meamed"},
    {"kind": "phocas"},
    {"kind": "phocas", "trim": 0.25},
    {"kind": "geometric-median"},
    {"kind": "geometric-median", "iterations": 3, "start": "zero"},
    {"kind": "krum"},
    {"kind": "krum", "neighbors": "n-f-1"},
    {"kind": "multi-krum"},
    {"kind": "multi-krum", "neighbors": "n-f-1", "select": 4},
    {"kind": "bulyan"},
    {"kind": "mda"},
    {"kind": "mda", "exact": False},
    {"kind": "smea"},
    {"kind": "monna", "trusted": 1},
    {"kind": "fltrust", "trusted": 1},
    {"kind": "faba"},
    {"kind": "caf"},
    {"kind": "centered-clipping"},
    {"kind": "maximum-correntropy"},
    {"kind": "norm-thresholding"},
    {"kind": "norm-thresholding", "beta": 0.2},
]
PREAGGREGATIONS: list[dict[str, Any]] = [
    {"kind": "nnm"},
    {"kind": "bucketing", "size": 1},
    {"kind": "bucketing", "size": 2},
    {"kind": "clipping", "limit": 100.0},
    {"kind": "arc"},
]
# Those with a weighted version, except for clipping to a fixed norm.
WEIGHTED: list[dict[str, Any]] = [
    *({"kind": kind} for kind in ("mean", "trimmed-mean", "median", "meamed", "phocas", "faba")),
    *({"kind": kind} for kind in ("geometric-median", "caf", "centered-clipping")),
    *({"kind": kind} for kind in ("maximum-correntropy", "norm-thresholding", "mean-of-senders")),
    *({"kind": kind, "trim": 0.25} for kind in ("trimmed-mean", "phocas")),
    *({"kind": kind} for kind in ("krum", "multi-krum")),
    *({"kind": kind, "neighbors": "n-f-1"} for kind in ("krum", "multi-krum")),
    {"kind": "mda", "exact": False},
    {"kind": "majority-vote"},
    {"kind": "monna", "trusted": 0},
    {"kind": "norm-thresholding", "beta": 0.2},
    {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    {"kind": "trimmed-mean", "before": [{"kind": "arc"}]},
    {"kind": "mean", "before": [{"kind": "clipping", "limit": "median"}]},
]
