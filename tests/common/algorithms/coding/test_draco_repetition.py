import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import fresh_rng

from comlad.algorithms.coding import ReceivedVectors
from comlad.algorithms.coding._draco import DracoRepetition

N, LOAD = 20, 5  # four groups of five, in each of which two may be Byzantine
CODING = DracoRepetition(LOAD)
GRADIENTS = fresh_rng(1).normal(0, 1, (N, 4))


def honest_vectors(seed: int = 0) -> tuple[NDArray[np.float64], NDArray[np.intp]]:
    """The vectors of 20 honest devices, and their tasks."""
    tasks, permutation = CODING.draw(N, fresh_rng(seed))
    return CODING.encode(GRADIENTS, CODING.subsets(tasks, permutation), tasks, N), tasks


def received(
    vectors: NDArray[np.float64], tasks: NDArray[np.intp], missing: tuple[int, ...] = ()
) -> ReceivedVectors:
    present = [device for device in range(N) if device not in missing]
    return ReceivedVectors(vectors[present], tuple(present), tasks[present], N, fresh_rng())


def group(tasks: NDArray[np.intp], number: int) -> list[int]:
    """Ids of the devices of a group."""
    members: list[int] = np.flatnonzero(tasks // LOAD == number).tolist()
    return members


def test_devices_of_a_group_send_equal_vectors() -> None:
    vectors, tasks = honest_vectors()

    for number in range(N // LOAD):
        assert len({vectors[device].tobytes() for device in group(tasks, number)}) == 1


def test_every_subset_belongs_to_one_group() -> None:
    tasks, permutation = CODING.draw(N, fresh_rng())

    groups = {tuple(row) for row in CODING.subsets(tasks, permutation).tolist()}

    assert sorted(subset for row in groups for subset in row) == list(range(N))


@pytest.mark.parametrize("seed", range(5))
def test_decodes_with_two_colluding_devices_in_each_group(seed: int) -> None:
    vectors, tasks = honest_vectors(seed)
    byzantine = [device for number in range(4) for device in group(tasks, number)[:2]]
    vectors[byzantine] = 7

    decoded = CODING.decode(received(vectors, tasks))

    assert decoded.mean == pytest.approx(GRADIENTS.mean(axis=0), rel=1e-12)
    assert decoded.suspects == tuple(sorted(byzantine))


def test_decodes_with_two_missing_devices_in_a_group() -> None:
    vectors, tasks = honest_vectors()

    decoded = CODING.decode(received(vectors, tasks, tuple(group(tasks, 0)[:2])))

    assert decoded.mean == pytest.approx(GRADIENTS.mean(axis=0), rel=1e-12)
    assert decoded.suspects == ()


@pytest.mark.parametrize("missing", [1, 3, 5])
def test_fails_if_two_byzantine_devices_could_be_the_majority(missing: int) -> None:
    vectors, tasks = honest_vectors()
    members = group(tasks, 2)
    vectors[members[:2]] = 7

    decoded = CODING.decode(received(vectors, tasks, tuple(members[5 - missing :])))

    assert decoded.mean is None


def test_ignores_vectors_that_are_not_finite() -> None:
    vectors, tasks = honest_vectors()
    vectors[group(tasks, 1)[:3]] = np.nan

    assert CODING.decode(received(vectors, tasks)).mean is None


@pytest.mark.parametrize("value", [0.0, 1e300, np.inf, np.nan])
def test_mean_does_not_depend_on_byzantine_vectors(value: float) -> None:
    vectors, tasks = honest_vectors()
    byzantine = [device for number in range(4) for device in group(tasks, number)[:2]]
    honest = CODING.decode(received(vectors, tasks)).mean
    vectors[byzantine] = value

    decoded = CODING.decode(received(vectors, tasks)).mean

    assert decoded is not None
    assert honest is not None
    assert decoded.tobytes() == honest.tobytes()


def test_detects_a_single_changed_bit() -> None:
    vectors, tasks = honest_vectors()
    vectors[3, 0] = np.nextafter(vectors[3, 0], np.inf)

    assert CODING.decode(received(vectors, tasks)).suspects == (3,)


def test_fails_if_a_group_is_split_evenly() -> None:
    # A group of four corrects one Byzantine device, so that two equal vectors are a majority.
    vectors = np.array([[1.0], [1.0], [2.0], [2.0]])

    decoded = DracoRepetition(4).decode(
        ReceivedVectors(vectors, (0, 1, 2, 3), np.arange(4), 4, fresh_rng())
    )

    assert decoded.mean is None


def test_each_vector_is_an_unbiased_estimate() -> None:
    rng = fresh_rng()
    sent = []
    for _ in range(400):
        tasks, permutation = CODING.draw(N, rng)
        vectors = CODING.encode(GRADIENTS, CODING.subsets(tasks, permutation), tasks, N)
        sent.append(CODING.unbiased_estimates(received(vectors, tasks))[0])

    deviation = np.std(sent, axis=0) / np.sqrt(len(sent))
    assert (np.abs(np.mean(sent, axis=0) - GRADIENTS.mean(axis=0)) < 4 * deviation).all()


@pytest.mark.parametrize("load", [6, 3, 19, 21, 40])
def test_rejects_a_load_that_does_not_divide(load: int) -> None:
    with raises("invalid-value", "load") as caught:
        DracoRepetition(load).check(20)

    assert f"must be a divisor of 20, but is {load}" in str(caught.value)


@pytest.mark.parametrize(("load", "max_byzantine"), [(3, 1), (5, 2), (50, 24)])
def test_tolerates_less_than_half_a_group(load: int, max_byzantine: int) -> None:
    assert DracoRepetition(load).max_byzantine(100) == max_byzantine
