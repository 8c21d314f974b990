"""Read a device's local copy of the server's data source, and encode it as the server does."""

from dataclasses import dataclass, replace

import numpy as np

from comlad.plugins.files import load_references
from comlad.problems.datasets._data import Arrays
from comlad.problems.datasets._encoding import Scales
from comlad.problems.datasets._sample_data import SampleData
from comlad.problems.datasets._samples import Array, check_data


@dataclass(frozen=True, slots=True, eq=False)
class CopyFormat:
    """The server's settings that a device needs only for reading a local copy.

    Attributes:
        label: The value of `problem.label`.
        owner: The value of `problem.owner`.
        classes: The labels that `problem.classes` lists, if it is set.
        scales: Standardizes the features. Only training samples determine it.
        label_scale: Standardizes regression targets, likewise.
    """

    label: str
    owner: str | None
    classes: tuple[str, ...] | None
    scales: Scales | None
    label_scale: Scales | None


@np.errstate(all="ignore")  # the scales come from the network
def read_local_copy(problem: SampleData, source: str, copy_format: CopyFormat) -> Arrays:
    """Return the encoded `features` and `labels` of all rows of `source`, without its test set.

    Raises:
        ConfigError: The source cannot be read, or does not have this format.
    """
    source = load_references({"data": source})["data"]
    problem = replace(
        problem,
        data=source,
        label=copy_format.label,
        owner=copy_format.owner,
        classes=copy_format.classes,
    )

    # Not `read`: a plugin's version could open paths from the server's settings.
    samples = problem.read_source(source)
    encoding = problem.unscaled_encoding(samples)
    samples = encoding.arranged(source, replace(samples, test=None))

    _check_width(source, samples.features, copy_format.scales)
    _check_width(source, samples.labels, copy_format.label_scale)
    encoding = replace(encoding, scales=copy_format.scales, label_scale=copy_format.label_scale)
    return problem.encoded(encoding, samples.features, samples.labels)


def _check_width(source: str, values: Array, scales: Scales | None) -> None:
    if scales is None:
        return
    width = values[0].size
    problem = f"it has {width} columns, but the server's data has {len(scales.means)}"
    check_data(width == len(scales.means), source, problem, "mismatch")
