"""A device's estimate counts each version of its state where it is kept."""

import pytest

from comlad.experiment import read_experiment
from comlad.rounds.stages import Downlink, _running_sums
from comlad_device.storage.needs import DeviceNeeds, Saving, estimate_needs
from comlad_server.setup import prepare

DIMENSION = 2**12
MODEL_BYTES = 8 * DIMENSION


@pytest.fixture(autouse=True)
def _model_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", MODEL_BYTES)
    # The limits on the gradients that are in memory together shrink with the model, from 2**24.
    monkeypatch.setattr(_running_sums, "_MAX_VALUES_AT_ONCE", DIMENSION // 4)
    monkeypatch.setattr(_running_sums, "_MAX_VALUES_IN_THREADS", DIMENSION * 2)


def needs(count: int, saves: Saving, threads: int = 1) -> DeviceNeeds:
    problem = {"kind": "quadratic", "dimension": DIMENSION}
    tables = {"rounds": 1, "preset": "low-bandwidth", "devices": {"count": count}}
    method = prepare(read_experiment(tables | {"problem": problem})).method
    return estimate_needs(
        method, devices=1, downlink=Downlink(bits=1), saves=saves, threads=threads
    )


@pytest.mark.parametrize("threads", [1, 64])
def test_does_not_grow_with_the_cluster(threads: int) -> None:
    assert needs(100, Saving.NEVER, threads) == needs(7, Saving.NEVER, threads)


@pytest.mark.parametrize(
    ("saves", "in_memory", "on_disk"),
    [(Saving.IMPOSSIBLE, 7, 0), (Saving.NEVER, 0, 7), (Saving.AT_CHECKPOINTS, 0, 14)],
)
def test_counts_the_seven_momenta(saves: Saving, in_memory: int, on_disk: int) -> None:
    without_history = needs(7, Saving.EVERY_ROUND).memory

    # At a checkpoint, the momenta exist both in temporary files and in saved ones.
    assert needs(7, saves) == (without_history + in_memory * MODEL_BYTES, on_disk * MODEL_BYTES)
