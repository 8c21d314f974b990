"""Receive the final model of a run, save it, and evaluate it."""

import asyncio
import logging
import os
from pathlib import Path

from threadpoolctl import threadpool_limits

from comlad.errors import ConfigError
from comlad.files import writing
from comlad.method import LocalUpdate
from comlad.model_files import EXPORTED, write_model_directory
from comlad.problems import Arrays
from comlad.v1 import training_pb2 as pb
from comlad.wire import DatasetDigest, Welcome, decode_final_model, encode_report
from comlad_device._datasets import Datasets
from comlad_device._rpc import TrainStream

logger = logging.getLogger(__name__)

_SAVED_FILES = "model.npy", "buffers.npy", "model.json", "model.safetensors", "experiment.toml"


class FinalModel:
    """A device process's request for the final model; `directory` is the value of --save.

    Raises ConfigError if the directory is not writable, or already contains a model.
    """

    def __init__(self, directory: Path | None = None) -> None:
        self.directory = directory
        self._report = b""
        self.rounds: int | None = None  # of the run; None until the model has been received
        self._download = Datasets(what="final model")  # survives a reconnection
        if directory is None:
            return
        with writing(directory, "--save"):
            directory.mkdir(parents=True, exist_ok=True)
            if not os.access(directory, os.W_OK):
                raise PermissionError("permission denied")
        if found := [name for name in (*_SAVED_FILES, EXPORTED) if (directory / name).exists()]:
            message = f"{directory} already contains {', '.join(found)}; choose a different --save"
            raise ConfigError(message, key="--save", code="exists")

    async def receive(
        self, stream: TrainStream, offer: pb.FinalModel, welcome: Welcome, local: LocalUpdate
    ) -> None:
        """Download, save and evaluate the model once, and send the Report that confirms it."""
        if self.rounds != offer.rounds:
            digest = DatasetDigest(offer.size, offer.sha256)
            arrays = await self._download.get(stream.channel, stream.token, digest)
            self._report = await asyncio.to_thread(self._use, offer.rounds, arrays, welcome, local)
            self.rounds = offer.rounds
        await stream.write([self._report])

    def check_saved(self) -> None:
        """Raise ConfigError if the run has ended before the model could be saved."""
        if self.directory is not None and self.rounds is None:
            reason = "the run has ended, and the server no longer sends its final model"
            raise ConfigError(f"{reason}; ask its operator for the files", code="unavailable")

    def _use(self, rounds: int, arrays: Arrays, welcome: Welcome, local: LocalUpdate) -> bytes:
        threadpool_limits(1)  # OpenMP's limit is per thread, and affects rounding
        model, buffers, description = decode_final_model(arrays, local.objective)
        if (directory := self.directory) is not None:
            write_model_directory(
                directory, welcome.problem, local.objective, model, buffers, description=description
            )
            logger.info("saved the final model in %s", directory)
        evaluator, ids = local.evaluator, welcome.devices
        metrics = [evaluator.final_metrics(i, model, buffers) for i in ids] if evaluator else []
        return encode_report(rounds, metrics)
