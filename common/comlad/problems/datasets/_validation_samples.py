"""The server's validation samples, which guide the aggregator and must not be test samples."""

from dataclasses import replace
from pathlib import Path

import numpy as np

from comlad.config.checks import error_context
from comlad.errors import ConfigError, Notice, join_names
from comlad.problems.datasets._data import Arrays, Data
from comlad.problems.datasets._encoding import Encoding
from comlad.problems.datasets._sample_data import SampleData
from comlad.problems.datasets._samples import Array
from comlad.problems.datasets._test_set import leakage_warning
from comlad.problems.datasets._unused import without_test_set

_KEY = "problem.validation"
# A few samples can be equal by chance, for example in a table with few distinct values.
_MAX_SHARED_FRACTION = 0.1


def with_validation_samples(problem: SampleData, data: Data) -> Data:
    """Add the encoded samples of `problem.validation` to a run's data, with any warnings.

    Raises:
        ConfigError: The samples cannot be read, do not fit the model, or are the test samples.
    """
    source = problem.validation
    encoding = data.encoding
    assert source is not None
    if encoding is None:
        message = f"validation cannot be encoded, because {type(problem).__name__}.load returns no"
        raise ConfigError(f"{message} encoding; remove it", key=_KEY, code="conflict")
    for key, other_source in (("test", problem.test), ("data", problem.data)):
        if other_source is not None and Path(source).resolve() == Path(other_source).resolve():
            raise _not_separate(f"validation and {key} are the same source")

    with error_context("validation:"):
        samples = without_test_set(
            problem.read_source(source), source, "this is the validation set"
        )
        samples = encoding.arranged(source, samples)
    validation = problem.encoded(encoding, samples.features, samples.labels)
    warnings = list(samples.unused)
    warnings += _overlap_warnings(validation, data.held_out)
    warnings += _class_warnings(samples.labels, encoding)
    return replace(data, validation=validation, warnings=(*data.warnings, *warnings))


def _overlap_warnings(validation: Arrays, test: Arrays) -> list[Notice]:
    """Warn if many validation samples are test samples; raise ConfigError if the sets are equal."""
    if not test:
        return []
    validation_keys = _sample_keys(validation)
    test_keys = _sample_keys(test)
    if sorted(validation_keys) == sorted(test_keys):
        raise _not_separate("validation contains the same samples as the test set")

    distinct_test_keys = set(test_keys)
    shared_count = sum(key in distinct_test_keys for key in validation_keys)
    if shared_count <= _MAX_SHARED_FRACTION * len(validation_keys):
        return []
    overlap = f"{shared_count} of the {len(validation_keys)} validation samples are test samples"
    return [leakage_warning(overlap)]


def _sample_keys(samples: Arrays) -> list[int]:
    pairs = zip(samples["features"], samples["labels"], strict=True)
    return [hash((features.tobytes(), label.tobytes())) for features, label in pairs]


def _class_warnings(labels: Array, encoding: Encoding) -> list[Notice]:
    """Warn about classes without validation samples.

    Warns:
        validation-lacks-classes: The validation set lacks some classes, so the devices that have
            them lose weight.
            Fix: Add samples of every class to `problem.validation`.
    """
    if encoding.classes is None or labels.ndim != 1:
        return []
    counts = np.bincount(labels.astype(np.intp), minlength=len(encoding.classes))
    missing = join_names([encoding.classes[k] for k in np.flatnonzero(counts == 0)])
    if not missing:
        return []
    return [
        Notice(
            "validation-lacks-classes",
            f"[problem] validation has no samples of the classes {missing}, so the devices that "
            "have them lose weight; add samples of every class",
        )
    ]


def _not_separate(problem: str) -> ConfigError:
    message = f"{problem}; use separate samples, because validation samples tune the model"
    return ConfigError(message, key=_KEY, code="conflict")
