"""The device restores a script's snapshot only if the script holds a different one."""

import numpy as np

from comlad_device.script.snapshots import SnapshotVersions


def test_restores_the_snapshot_of_each_rank_in_order() -> None:
    versions = SnapshotVersions("sgd")
    saved = versions.received([np.array([rank]) for rank in range(11)])
    restarted = SnapshotVersions("sgd")

    restarted.select({"momentum": np.ones(1), **dict(sorted(saved.items()))})

    message = restarted.begin_task()
    assert message is not None
    assert (message.event, message.fields) == ("restore", {"initial": False})
    assert [vector.item() for vector in message.vectors] == list(range(11))


def test_a_task_without_a_snapshot_is_undone_before_the_next_one() -> None:
    versions = SnapshotVersions("sgd")
    assert versions.begin_task() is None

    message = versions.begin_task()

    assert message is not None
    assert (message.fields, list(message.vectors)) == ({"initial": True}, [])


def test_a_script_without_a_state_is_never_restored() -> None:
    versions = SnapshotVersions()

    assert [versions.begin_task(), versions.begin_task()] == [None, None]
    assert not versions.is_missing_from({})


def test_the_snapshot_of_a_different_structure_counts_as_missing() -> None:
    saved = SnapshotVersions("sgd").received([np.zeros(1)])
    changed = SnapshotVersions("adam")

    changed.select(saved)

    assert not SnapshotVersions("sgd").is_missing_from(saved)
    assert changed.is_missing_from(saved)
    assert changed.begin_task() is None  # it continues from its initial state
