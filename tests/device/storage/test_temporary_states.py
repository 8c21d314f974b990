"""Only the new large vectors of a state move to temporary files."""

from pathlib import Path

import numpy as np
import pytest
from support.kept_states import MOMENTUM
from support.systems import has_mode

from comlad.rounds.states import DeviceState
from comlad_device.storage.temporary_states import in_temporary_files, temporary_directory


@pytest.fixture(autouse=True)
def _two_values_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 16)


def test_processes_share_a_private_directory(tmp_path: Path) -> None:
    directories = {temporary_directory(tmp_path, MOMENTUM.group.method) for _ in range(2)}

    assert directories == {tmp_path / "temporary"}
    assert has_mode(tmp_path / "temporary", 0o700)


def test_each_large_vector_is_written_once(tmp_path: Path) -> None:
    shared = np.arange(2.0)
    small = np.ones(1)
    unchanged = DeviceState({"momentum": np.ones(2)}, {})
    attacker = DeviceState({"count": small}, attack={"direction": shared})

    states = in_temporary_files(tmp_path, {0: unchanged}, {0: unchanged, 1: attacker, 2: attacker})

    moved = states[1].attack["direction"]
    assert isinstance(moved.base, np.memmap)
    assert moved.tolist() == [0, 1]
    assert states[0] is unchanged
    assert states[1].estimator["count"] is small
    assert states[2].attack["direction"] is moved
    assert in_temporary_files(tmp_path, {}, states)[1].attack["direction"] is moved
