"""The initial models that a study takes from its training scripts.

All runs of a script start from the same file, even if the script does not seed its model. The file
is kept next to the cached results, and its digest is part of their keys.

Each time the study starts, it takes the model again. If that has changed, for example because the
script loads different pretrained weights, it replaces the file. New random values are not a change.
To tell which values are random, the model of a second start is kept too.
"""

import filecmp
import json
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from comlad.arrays.tensor_files import TensorFiles
from comlad.arrays.tensors import read_layout
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.system.files import move, remove, writing
from comlad_cli.study.run_result import script_files, sha256_of
from comlad_deploy.script_model import save_script_model
from comlad_device.launcher.process import ScriptError

_NAME_HEX_DIGITS = 16
# Two random draws agree in at most this share of their values, even in 16 bits.
_CHANCE_AGREEMENT = 0.05


class ScriptModels:
    """Provides the initial file of each script, and keeps these files in a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory.absolute()
        self._current: set[Path] = set()  # the files that have been compared with their scripts

    def file_for(self, experiment: Experiment) -> Path:
        """The initial file of an experiment's script; raises ConfigError if the script fails."""
        devices = experiment.devices
        sources = [sha256_of(path) for path in script_files(devices)]
        identity = json.dumps([devices.command, devices.directory, devices.count, sources])
        digest = sha256(identity.encode()).hexdigest()[:_NAME_HEX_DIGITS]
        path = self._directory / f"initial-{digest}.safetensors"
        if path not in self._current:
            try:
                self._update(path, experiment)
            except ScriptError as error:  # only the variants with this script are invalid
                raise ConfigError(str(error), key="devices.command", code="failed") from error
            self._current.add(path)
        return path

    def _update(self, path: Path, experiment: Experiment) -> None:
        with writing(self._directory):
            self._directory.mkdir(parents=True, exist_ok=True)
        kept_second = path.with_stem(f"{path.stem}-second")
        is_kept = path.exists() and kept_second.exists()

        with TemporaryDirectory(dir=self._directory) as scratch:
            first = Path(scratch, "first.safetensors")
            save_script_model(experiment, first)
            if is_kept and filecmp.cmp(first, path, shallow=False):
                return

            second = Path(scratch, "second.safetensors")
            save_script_model(experiment, second)
            if is_kept and _fits(path, first, second) and _fits(first, path, kept_second):
                return

            remove(path)  # an interruption must not leave a mixed pair
            move(second, kept_second)
            move(first, path)


def _fits(model: Path, first: Path, second: Path) -> bool:
    """Return True if a model has the values on which two starts of a script agree."""
    if read_layout(first) != read_layout(model):
        return False
    model_tensors = TensorFiles(model)
    second_tensors = TensorFiles(second)
    for name, tensor in TensorFiles(first).items():
        is_new = tensor != model_tensors[name]
        is_repeated = is_new & (tensor == second_tensors[name])
        if np.count_nonzero(is_repeated) > _CHANCE_AGREEMENT * np.count_nonzero(is_new):
            return False
    return True
