"""The arithmetic with which comlad is compared is comlad's own."""

from collections.abc import Sequence

import numpy as np
import pytest
from bench.loops import ComLad
from bench.numpy_lad import decode_sparse, load_data, train
from bench.settings import DEVICES, experiment

from comlad.compression import Payload
from comlad.engine import Assignment
from comlad.experiment import prepare, read_experiment
from comlad.session import simulate


def test_lad_in_numpy_computes_the_same_model() -> None:
    tables = experiment("com-lad", 30, rounds=20)
    del tables["compressor"]
    prepared = prepare(read_experiment(tables))
    assignments: list[Assignment] = []

    def observe(assignment: Assignment, _: Sequence[Payload | None]) -> None:
        assignments.append(assignment)

    *_, (state, _) = simulate(prepared, observe)

    coding, drawn = prepared.experiment.coding, iter(assignments)

    def draw_subsets() -> np.ndarray[tuple[int, int], np.dtype[np.intp]]:
        assignment = next(drawn)
        assert assignment.permutation is not None
        return coding.subsets(assignment.tasks, assignment.permutation)

    model = train(
        *load_data(DEVICES, 30),
        draw_subsets,
        rounds=20,
        byzantine=np.arange(3),
        trim=2,
        learning_rate=tables["step"]["learning_rate"],
    )
    assert np.abs(state.model).max() > 1e-3
    assert model == pytest.approx(state.model, rel=1e-9)


def test_the_loop_computes_the_same_vectors_and_the_same_model() -> None:
    dimension, kept = 100, 30
    prepared = prepare(read_experiment(experiment("com-lad", dimension, rounds=20)))
    loop = ComLad(dimension, kept)
    server, devices = loop.rounds(), [loop.device(device) for device in range(DEVICES)]
    messages = next(server)
    compared = 0

    def compare(assignment: Assignment, payloads: Sequence[Payload | None]) -> None:
        nonlocal messages, compared
        model = np.frombuffer(messages[0], np.float64, dimension)
        assert model == pytest.approx(assignment.model, rel=1e-9)
        assert assignment.permutation is not None
        shared = assignment.model.tobytes() + bytes(assignment.permutation.tolist())
        replies = []
        for device, task, payload in zip(devices, assignment.tasks, payloads, strict=True):
            assert payload is not None
            assert payload.indices is not None
            vector, theirs = np.zeros(dimension), np.zeros(dimension)
            decode_sparse(device(shared + bytes([task])), vector)
            payload.write_to(theirs)
            # Each has drawn its own coordinates.
            both = np.flatnonzero(vector * theirs)
            assert vector[both] == pytest.approx(theirs[both], rel=1e-6)
            compared += len(both)
            replies.append(
                payload.indices.astype("i4").tobytes() + payload.values.astype("f4").tobytes()
            )
        messages = server.send(replies)

    for _ in simulate(prepared, compare):
        pass

    assert compared > 20 * DEVICES
