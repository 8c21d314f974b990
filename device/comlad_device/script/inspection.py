"""The script's end of `comlad check`: describe the model, and report what comlad notices in it.

A script is inspected only if the process that started it sends "inspect" over the local channel. No
device that is connected to a server does. The script answers "inventory", and from then on sends
"observations" before each reply. Each of its rounds also has the field "varied".
"""

import logging
import pickle
import random
import signal
import sys
import zlib
from collections.abc import Callable, Collection
from contextlib import suppress
from logging.handlers import BufferingHandler
from math import prod
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

from comlad_device.script._communicator import Communicator
from comlad_device.script._initial import write_initial
from comlad_device.script.model.accelerators import accelerator_states, has_accelerator
from comlad_device.script.model.tensors import ModelTensors

TensorKind = Literal["sent", "buffer", "frozen", "local"]
# Added to the seed of a generator to find out whether the update depends on its earlier state.
_SEED_OFFSET = 1000


class TensorEntry(NamedTuple):
    """One tensor of a script's model. A tied tensor has one entry, with its first name."""

    name: str
    kind: TensorKind
    size: int
    dtype: str


class LoggedWarning(NamedTuple):
    """A warning that comlad has logged in the script, with the code of its `Notice`."""

    code: str
    text: str


class Inspection:
    """Inspects one rank of a script. All ranks must call its methods.

    Args:
        communicator: Connects the script's ranks to the device.
    """

    def __init__(self, communicator: Communicator) -> None:
        self._communicator = communicator
        self._recorder = BufferingHandler(capacity=sys.maxsize)
        self._recorder.setLevel(logging.WARNING)
        self._first_checksums: dict[str, int] = {}  # of the generators, as the script left them
        logger = logging.getLogger("comlad")
        logger.setLevel(logging.WARNING)  # the script may have silenced it
        logger.addHandler(self._recorder)

    def send_inventory(self, tensors: ModelTensors, path: str | None) -> None:
        """Write the initial file to `path`, unless that is None, and then list the tensors."""
        self._remove_sigterm_handlers()
        if path is not None:
            write_initial(tensors, Path(path), is_writer=self._communicator.is_leader)
        self._communicator.send(
            "inventory", tensors=_list_tensors(tensors), ranks=self._communicator.size
        )

    def begin_round(self, number: int, varied: Collection[str]) -> None:
        """Seed the global random generators, so that a restarted script can repeat the round.

        Args:
            number: The round's number.
            varied: The names of the generators that get a different seed than usual.
        """
        if not self._first_checksums:
            self._first_checksums = _generator_checksums()

        seeders: dict[str, Callable[[int], object]] = {
            "random": random.seed,
            "numpy.random": np.random.seed,
        }
        if "torch" in sys.modules:
            seeders["torch"] = sys.modules["torch"].manual_seed
            if has_accelerator():
                _prefer_deterministic_kernels()
        for name, seed in seeders.items():
            seed(number + _SEED_OFFSET if name in varied else number)

    def end_round(self) -> None:
        """Send what all ranks have observed since the last round."""
        self._remove_sigterm_handlers()  # a trainer may install its own after the join
        own_warnings = [
            LoggedWarning(getattr(record, "code", ""), record.getMessage())
            for record in self._recorder.buffer
        ]
        self._recorder.flush()

        warnings = []
        for rank_warnings in self._communicator.exchange(own_warnings):
            warnings += rank_warnings
        self._communicator.send(
            "observations",
            warnings=warnings,
            generators=self._communicator.exchange(_generator_checksums()),
            first_generators=self._first_checksums,
        )

    def _remove_sigterm_handlers(self) -> None:
        """SIGTERM ends an inspection. A handler could save these weights over a real checkpoint."""
        with suppress(ValueError):  # this is not the main thread
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._communicator.exchange(None)  # wait for all ranks


def _prefer_deterministic_kernels() -> None:
    """Avoid the noise of a GPU, which would hide the effect of a restart."""
    torch = sys.modules["torch"]
    torch.backends.cudnn.benchmark = False
    if not torch.are_deterministic_algorithms_enabled():
        torch.use_deterministic_algorithms(True, warn_only=True)
        torch.utils.deterministic.fill_uninitialized_memory = False  # it would fill in NaN


def _generator_checksums() -> dict[str, int]:
    """A CRC-32 of each global random generator, which changes with every number drawn."""
    states: dict[str, object] = {
        "random": random.getstate(),
        "numpy.random": np.random.get_state(),  # noqa: NPY002 (scripts use it)
    }
    if "torch" in sys.modules:
        torch_states = [sys.modules["torch"].get_rng_state(), *accelerator_states().values()]
        states["torch"] = [state.tolist() for state in torch_states]
    return {name: zlib.crc32(pickle.dumps(state)) for name, state in states.items()}


def _list_tensors(tensors: ModelTensors) -> list[TensorEntry]:
    entries: dict[int, TensorEntry] = {}
    for name, tensor in tensors.by_name.items():
        dtype = str(tensor.dtype).removeprefix("torch.")
        entry = TensorEntry(name, _kind_of(name, tensors), prod(tensor.shape), dtype)
        entries.setdefault(id(tensor), entry)
    return list(entries.values())


def _kind_of(name: str, tensors: ModelTensors) -> TensorKind:
    if name in tensors.local:
        return "local"
    if name in tensors.frozen:
        return "frozen"
    return "buffer" if name in tensors.buffers else "sent"
