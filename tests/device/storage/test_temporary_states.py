"""The unsaved states of a large model are kept in files, or in memory if that fails."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from support.samples import first_plan, small
from support.systems import needs_posix

from comlad.rounds import device_messages
from comlad.v1 import training_pb2 as pb
from comlad.wire import decode_welcome, encode_dataset
from comlad_device.storage.kept_states import KeptStates
from comlad_server.messages import encode_welcome

PREPARED = small(estimator={"kind": "momentum"})
WELCOME = encode_welcome(
    PREPARED, (0,), encode_dataset(PREPARED.data.train).digest(), run_id="a" * 32
)
RUN = decode_welcome(pb.TrainResponse.FromString(WELCOME).welcome, (0,))


@pytest.fixture(autouse=True)
def every_model_is_large(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 8)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def start(states: KeptStates) -> KeptStates:
    states.begin_run(RUN)
    states.load(RUN, PREPARED.device_group(), signature="")
    return states


def momentum_after_a_round(states: KeptStates) -> np.ndarray:
    group = PREPARED.device_group().select_slots([0])
    assignment = first_plan(PREPARED).assignment_for([0])
    payloads, after = device_messages(group, assignment, {})
    states.add(assignment, group, {}, after, payloads)

    [kept] = states.history.latest[0].vectors()
    assert kept.tobytes() == after[0].vectors()[0].tobytes()
    return kept


@needs_posix("files without a name")
def test_leaves_no_file_that_could_outlive_a_crash(tmp_path: Path) -> None:
    momentum = momentum_after_a_round(start(KeptStates("auto")))

    assert isinstance(momentum.base, np.memmap)
    assert not any(path.is_file() for path in tmp_path.rglob("*"))


def test_writes_nothing_without_a_state_directory(tmp_path: Path) -> None:
    momentum = momentum_after_a_round(start(KeptStates(None)))

    assert not isinstance(momentum.base, np.memmap)
    assert not any(tmp_path.iterdir())


def test_keeps_the_state_in_memory_if_writing_fails(tmp_path: Path) -> None:
    states = start(KeptStates("auto"))
    next(tmp_path.rglob("temporary")).rmdir()

    assert not isinstance(momentum_after_a_round(states).base, np.memmap)


def test_a_process_that_defers_saving_restarts_with_its_state(tmp_path: Path) -> None:
    with closing(start(KeptStates(tmp_path, may_defer=True))) as states:
        momentum = momentum_after_a_round(states)

    with closing(start(KeptStates(tmp_path, may_defer=True))) as restarted:
        [restored] = restarted.history.latest[0].vectors()

    assert isinstance(momentum.base, np.memmap)
    assert restored.tobytes() == momentum.tobytes()
