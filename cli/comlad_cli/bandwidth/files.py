"""Read the experiment files of an estimate or a measurement, and name their rows."""

import logging
import sys
from collections.abc import Sequence
from pathlib import Path

from comlad.config.overrides import Override
from comlad.errors import ConfigError, log_notices
from comlad.experiment.descriptions import describe_overridden
from comlad.experiment.experiment import Experiment
from comlad.experiment.files import read_experiment_file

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
    experiment = read_experiment_file(file, overrides)
    if overridden := describe_overridden(experiment):
        print(f"{file}: {overridden}", file=sys.stderr)
    log_notices(logger, experiment.override_warnings)
    return experiment
