"""The initial models that a study takes from its training scripts.

All runs of a script start from the same file. The file is kept next to the cached results, and its
digest is part of their keys. Each time the study starts, it takes the model again, because the
script may load different pretrained weights.

A script must build the same model at every start. Otherwise, each command would draw its own model
for all of its seeds, and the study would take the luck of that draw for the effect of a method.
"""

import filecmp
import json
import shlex
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.system.files import move, writing
from comlad_cli.study.run_result import script_files, sha256_of
from comlad_deploy.script_model import save_script_model
from comlad_device.launcher.process import ScriptError

_NAME_HEX_DIGITS = 16


class UnseededScriptError(ConfigError):
    """Two starts of a training script have built different models."""


class ScriptModels:
    """Provides the initial file of each script, and keeps these files in a directory.

    Args:
        directory: The directory of the files.
        first_may_be_unseeded: Whether to accept any model from the first script. That suits a
            measurement with one seed, whose methods usually share their script.
    """

    def __init__(self, directory: Path, *, first_may_be_unseeded: bool = False) -> None:
        self._directory = directory.absolute()
        self._first_may_be_unseeded = first_may_be_unseeded
        self._current: set[Path] = set()  # the files that have been compared with their scripts

    def file_for(self, experiment: Experiment) -> Path:
        """The initial file of an experiment's script.

        Raises:
            UnseededScriptError: The script builds a different model at every start.
            ConfigError: The script fails.
        """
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

        with TemporaryDirectory(dir=self._directory) as scratch:
            model = Path(scratch, "model.safetensors")
            save_script_model(experiment, model)
            if path.exists() and filecmp.cmp(model, path, shallow=False):
                return
            if self._current or not self._first_may_be_unseeded:
                _require_same_model_again(experiment, model)
            move(model, path)


def _require_same_model_again(experiment: Experiment, model: Path) -> None:
    """Start the script a second time; raises UnseededScriptError if its model differs."""
    second = model.with_stem("second")
    save_script_model(experiment, second)
    if not filecmp.cmp(model, second, shallow=False):
        command = shlex.join(experiment.devices.command or ())
        message = (
            f"`{command}` builds a different initial model at every start, so the results would "
            "compare random models instead of methods; seed the script before it builds the "
            "model, as with torch.manual_seed(0), or set problem.initial"
        )
        raise UnseededScriptError(message, key="devices.command", code="mismatch")
