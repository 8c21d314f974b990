"""Robust aggregators, and the pre-aggregators that transform the vectors before them.

An aggregator combines n vectors of dimension Q, up to f of which may be Byzantine, into one.
`aggregate` is the entry point for a custom training loop.

The modules of this package use the following notation. x_i is the vector of device i, and a matrix
holds one vector per row. x̄ is the mean of the honest vectors. If the vectors are weighted by
sample counts, the total weight W takes the place of n, and the Byzantine weight F takes the place
of f. κ is the robustness coefficient, which `CertifiedAggregator` defines.
"""

from comlad.algorithms.aggregation._api import aggregate, aggregate_buffers, trimmed_averages
from comlad.algorithms.aggregation._blocks import Matrix, Rows, Vectors, WholeRows
from comlad.algorithms.aggregation._coordinate_wise import (
    Mean,
    MeanAroundMedian,
    MeanOfSenders,
    Median,
    Phocas,
    TrimmedMean,
)
from comlad.algorithms.aggregation._copies import tolerated_count
from comlad.algorithms.aggregation._distances import (
    NormOverflowError,
    RowMeter,
    norms,
    norms_and_distances_to,
    squared_distances_to,
)
from comlad.algorithms.aggregation._history_filter import HistoryFilter
from comlad.algorithms.aggregation._influence import influences
from comlad.algorithms.aggregation._interface import (
    Aggregator,
    AggregatorCapabilities,
    CertifiedAggregator,
    ColumnReducer,
    Context,
    PreAggregator,
    PreAggregatorCapabilities,
    SharedMask,
    SparseAggregator,
    States,
    UsesTrustedDevice,
    states_from_arrays,
    states_to_arrays,
)
from comlad.algorithms.aggregation._krum import Bulyan, Krum, MultiKrum
from comlad.algorithms.aggregation._pipeline import Aggregation
from comlad.algorithms.aggregation._preaggregators import (
    AdaptiveRobustClipping,
    Bucketing,
    Clipping,
    NearestNeighborMixing,
)
from comlad.algorithms.aggregation._reference import FLTrust, MoNNA, NormThresholding
from comlad.algorithms.aggregation._reweighting import (
    CAF,
    FABA,
    CenteredClipping,
    GeometricMedian,
    MaximumCorrentropy,
)
from comlad.algorithms.aggregation._subsets import MDA, SMEA
from comlad.algorithms.aggregation._validated import ValidatedWeights
from comlad.algorithms.aggregation._vote import MajorityVote, signs
from comlad.algorithms.aggregation._weighting import Weighting, check_byzantine_bound
from comlad.plugins.registry import Registry

__all__ = [
    "AGGREGATORS",
    "PREAGGREGATORS",
    "AdaptiveRobustClipping",
    "Aggregation",
    "Aggregator",
    "AggregatorCapabilities",
    "Bucketing",
    "CertifiedAggregator",
    "Clipping",
    "ColumnReducer",
    "Context",
    "MajorityVote",
    "Matrix",
    "Mean",
    "MeanOfSenders",
    "NearestNeighborMixing",
    "NormOverflowError",
    "NormThresholding",
    "PreAggregator",
    "PreAggregatorCapabilities",
    "RowMeter",
    "Rows",
    "SharedMask",
    "SparseAggregator",
    "States",
    "TrimmedMean",
    "UsesTrustedDevice",
    "Vectors",
    "Weighting",
    "WholeRows",
    "aggregate",
    "aggregate_buffers",
    "check_byzantine_bound",
    "influences",
    "norms",
    "norms_and_distances_to",
    "signs",
    "squared_distances_to",
    "states_from_arrays",
    "states_to_arrays",
    "tolerated_count",
    "trimmed_averages",
]

AGGREGATORS: Registry[Aggregator] = Registry(
    "aggregators",
    Aggregator,
    {
        "mean": Mean,
        "bulyan": Bulyan,
        "caf": CAF,
        "centered-clipping": CenteredClipping,
        "faba": FABA,
        "fltrust": FLTrust,
        "geometric-median": GeometricMedian,
        "history-filter": HistoryFilter,
        "krum": Krum,
        "majority-vote": MajorityVote,
        "maximum-correntropy": MaximumCorrentropy,
        "mda": MDA,
        "meamed": MeanAroundMedian,
        "mean-of-senders": MeanOfSenders,
        "median": Median,
        "monna": MoNNA,
        "multi-krum": MultiKrum,
        "norm-thresholding": NormThresholding,
        "phocas": Phocas,
        "smea": SMEA,
        "trimmed-mean": TrimmedMean,
        "validated-weights": ValidatedWeights,
    },
    optional=["shortfall"],
)

PREAGGREGATORS: Registry[PreAggregator] = Registry(
    "preaggregators",
    PreAggregator,
    {
        "arc": AdaptiveRobustClipping,
        "bucketing": Bucketing,
        "clipping": Clipping,
        "nnm": NearestNeighborMixing,
    },
    optional=["shortfall", "output_counts"],
)
