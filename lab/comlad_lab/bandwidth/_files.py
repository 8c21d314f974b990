"""Read the experiment files of an estimate or a measurement, and name their rows."""

import logging
import sys
from collections.abc import Sequence
from inspect import signature
from pathlib import Path

from comlad.algorithms.compression import COMPRESSORS
from comlad.config import Override
from comlad.errors import ConfigError, log_notices
from comlad.experiment import Experiment, describe_overridden, read_experiment_file

logger = logging.getLogger(__name__)


def files_by_label(files: Sequence[Path]) -> dict[str, Path]:
    """Label the files with their stems, or with their paths if two stems are equal.

    Raises:
        ConfigError: A file is listed twice.
    """
    resolved = [file.resolve() for file in files]
    for file in files:
        if resolved.count(file.resolve()) > 1:
            raise ConfigError(f"{file} is listed more than once; list it once", code="conflict")

    by_stem = {file.stem: file for file in files}
    return by_stem if len(by_stem) == len(files) else {str(file): file for file in files}


def read_method(file: Path, overrides: Sequence[Override]) -> Experiment:
    """Read an experiment file, and report if its method differs from the one that it names."""
    try:
        experiment = read_experiment_file(file, overrides)
    except ConfigError as error:
        if not _is_missing_compressor_key(error, overrides):
            raise
        # The usual remedy, a different compressor, would also compress the baseline.
        problem = f"{file}: its compressor has no key {error.key}, and --set changes every file"
        message = f"{problem}; to change one method, edit its file"
        raise ConfigError(message, key=error.key, code=error.code) from error

    if overridden := describe_overridden(experiment):
        print(f"{file}: {overridden}", file=sys.stderr)
    log_notices(logger, experiment.override_warnings)
    return experiment


def _is_missing_compressor_key(error: ConfigError, overrides: Sequence[Override]) -> bool:
    """Return True if --set names a key that only a different compressor has."""
    kinds = COMPRESSORS.builtin.values()
    known = {f"compressor.{name}" for kind in kinds for name in signature(kind).parameters}
    keys = known.intersection(override.key for override in overrides)
    return error.code == "unknown-name" and error.key in keys
