"""Datasets: read samples from files, packages and functions, and split them into subsets.

Start with `SampleData.load` in `_sample_data.py`. It reads `Samples` (`_sources.py`), splits them
(`_splits.py`), encodes them for the model (`_encoding.py`), and returns `Data` (`_data.py`).
`_device_data.py` does the same for federated data, which stays on the devices.
"""

from comlad.problems.datasets._array_files import read_arrays
from comlad.problems.datasets._data import Arrays, Data, select_subsets
from comlad.problems.datasets._data_file import encode_training_data, read_training_data
from comlad.problems.datasets._device_data import (
    columns_without_scales,
    described_encoding,
    device_arrays,
    device_data_warnings,
    evaluation_data,
    hold_out,
    read_device_samples,
    read_test_samples,
    scale_warnings,
    scales_to_report,
    with_common_scales,
    with_test_scales,
)
from comlad.problems.datasets._encoding import Encoding, Scales, normalized_label
from comlad.problems.datasets._in_memory import encode_samples
from comlad.problems.datasets._local_copy import CopyFormat, read_local_copy
from comlad.problems.datasets._plausibility import class_warnings, regression_hint
from comlad.problems.datasets._sample_data import (
    SCALE_KEYS,
    SPLIT_KEYS,
    SampleData,
    is_on_devices,
    states_samples_at_join,
    weights_by_samples,
)
from comlad.problems.datasets._samples import (
    MISSING_VALUES,
    Samples,
    UnusedPart,
    data_error,
    is_number,
)
from comlad.problems.datasets._sources import (
    NAMED,
    PACKAGED,
    read_samples,
    source_files,
)
from comlad.problems.datasets._splits import dirichlet_split
from comlad.problems.datasets._table_formats import is_table_file
from comlad.problems.datasets._tokens import IGNORED, PADDING, is_json_file, read_lines, read_tokens
from comlad.problems.datasets._unused import describe_unused_arrays, unused_warnings
from comlad.problems.datasets._validation_samples import with_validation_samples

__all__ = [
    "IGNORED",
    "MISSING_VALUES",
    "NAMED",
    "PACKAGED",
    "PADDING",
    "SCALE_KEYS",
    "SPLIT_KEYS",
    "Arrays",
    "CopyFormat",
    "Data",
    "Encoding",
    "SampleData",
    "Samples",
    "Scales",
    "UnusedPart",
    "class_warnings",
    "columns_without_scales",
    "data_error",
    "describe_unused_arrays",
    "described_encoding",
    "device_arrays",
    "device_data_warnings",
    "dirichlet_split",
    "encode_samples",
    "encode_training_data",
    "evaluation_data",
    "hold_out",
    "is_json_file",
    "is_number",
    "is_on_devices",
    "is_table_file",
    "normalized_label",
    "read_arrays",
    "read_device_samples",
    "read_lines",
    "read_local_copy",
    "read_samples",
    "read_test_samples",
    "read_tokens",
    "read_training_data",
    "regression_hint",
    "scale_warnings",
    "scales_to_report",
    "select_subsets",
    "source_files",
    "states_samples_at_join",
    "unused_warnings",
    "weights_by_samples",
    "with_common_scales",
    "with_test_scales",
    "with_validation_samples",
]
