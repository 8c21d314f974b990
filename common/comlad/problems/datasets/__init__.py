"""Datasets: read samples from files, packages and functions, and split them into subsets.

`SampleData.load` reads `Samples`, splits them, encodes them for the model, and returns `Data`.
"""

from comlad.problems.datasets._array_files import read_arrays
from comlad.problems.datasets._data import Arrays, Data, select_subsets
from comlad.problems.datasets._data_file import encode_training_data, read_training_data
from comlad.problems.datasets._encoding import Encoding, Scales
from comlad.problems.datasets._in_memory import encode_samples
from comlad.problems.datasets._local_copy import CopyFormat, read_local_copy
from comlad.problems.datasets._sample_data import (
    SPLIT_KEYS,
    SampleData,
    evaluation_data,
    states_samples_at_join,
    weights_by_samples,
)
from comlad.problems.datasets._samples import Samples, data_error
from comlad.problems.datasets._sources import read_samples, source_files
from comlad.problems.datasets._splits import dirichlet_split
from comlad.problems.datasets._unused import describe_unused_arrays, unused_warning
from comlad.problems.datasets._validation_samples import with_validation_samples

__all__ = [
    "SPLIT_KEYS",
    "Arrays",
    "CopyFormat",
    "Data",
    "Encoding",
    "SampleData",
    "Samples",
    "Scales",
    "data_error",
    "describe_unused_arrays",
    "dirichlet_split",
    "encode_samples",
    "encode_training_data",
    "evaluation_data",
    "read_arrays",
    "read_local_copy",
    "read_samples",
    "read_training_data",
    "select_subsets",
    "source_files",
    "states_samples_at_join",
    "unused_warning",
    "weights_by_samples",
    "with_validation_samples",
]
