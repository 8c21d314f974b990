"""Receive the best model of a run, for --save or for a script that asks for it.

The server knows the best model only once all devices have scored the final model. It therefore
offers the best earlier model together with the final one, and names the winner in `Finished`.
"""

import logging
import shutil
from pathlib import Path
from typing import NamedTuple

from comlad.errors import ConfigError
from comlad.problems import PROBLEMS, Arrays
from comlad.problems.model_files import BEST, write_model_directory
from comlad.rounds.stages.local_update import LocalUpdate
from comlad.rounds.stages.scripts import ScriptUpdate, TrainedModel
from comlad.system.files import remove, writing
from comlad.wire.arrays import decode_final_model
from comlad.wire.welcome import Welcome

logger = logging.getLogger(__name__)

# This file contains the run's id while a directory has the final model, but awaits the best one.
_PENDING = "best.pending"


class BestModelChoice(NamedTuple):
    """The models of which one may become the best model.

    Attributes:
        candidates: The downloaded arrays of each model, by the number of rounds that produced it.
        welcome: The settings of their run.
        local: The stage with the objective, and with the script if the device has one.
        directory: The directory with the final model; None without --save.
    """

    candidates: dict[int, Arrays]
    welcome: Welcome
    local: LocalUpdate
    directory: Path | None

    def conclude(self, rounds: int | None) -> None:
        """Save the model after `rounds` rounds as the best one, and pass it to the script.

        `rounds` is None if the run has no best model.

        Raises:
            ConfigError: The directory is not writable.
            MessageError: The model is malformed.
        """
        best = None
        if rounds is not None and rounds in self.candidates:
            best = self._save(rounds)
        if isinstance(self.local, ScriptUpdate):
            self.local.scripts.send_best(best)

        is_settled = rounds is None or best is not None
        if self.directory is not None and is_settled:
            remove(self.directory / _PENDING)

    def _save(self, rounds: int) -> TrainedModel:
        objective = self.local.objective
        model, buffers, description = decode_final_model(self.candidates[rounds], objective)
        if self.directory is not None:
            path = self.directory / BEST
            with writing(path, "--save"):
                shutil.rmtree(path, ignore_errors=True)  # a killed process may have begun it
                problem = PROBLEMS.write(self.welcome.problem)
                write_model_directory(
                    path, problem, objective, model, buffers, description=description
                )
            logger.info("saved the best model, from after %d rounds, in %s", rounds, path)
        return TrainedModel(rounds, model, buffers)


def mark_pending(directory: Path, run_id: str) -> None:
    """Let a restarted process use the directory again, to fetch the best model of this run."""
    (directory / _PENDING).write_text(run_id, "utf-8")


def pending_run(directory: Path) -> str | None:
    """The id of the run whose best model the directory still lacks, if any."""
    try:
        return (directory / _PENDING).read_text("utf-8")
    except FileNotFoundError:
        return None


def check_has_best(directory: Path) -> None:
    """Raise ConfigError if the directory still awaits the best model."""
    if pending_run(directory) is not None:
        problem = f"{directory} has the final model, but the server has not named the best model"
        fix = "start the device again while the server runs, or ask its operator for best/"
        raise ConfigError(f"{problem}; {fix}", key="--save", code="unavailable")
