from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from support.attack_samples import GivenGradients, view_of
from support.expected_errors import raises
from support.samples import custom_group, dense, first_plan, fresh_rng, initial_state, small

from comlad.algorithms.attacks._adaptive import PartialCorruption, WrongTask
from comlad.algorithms.attacks._poisoning import LabelFlip
from comlad.algorithms.compression import Payload
from comlad.problems import Data, Objective, SoftmaxRegression
from comlad.rounds.device import device_messages
from comlad.rounds.plan import LastAccepted, ServerState
from comlad.rounds.roles import byzantine_devices
from comlad.rounds.states import DeviceStates
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import plan_round

ROWS = np.array([[0.0, 1], [1, 0], [9, 9], [2, 2], [3, 1]])


class TestWrongTask:
    def test_sends_the_honest_vector_farthest_from_the_mean(self) -> None:
        assert WrongTask()(view_of(ROWS, 0)).tolist() == [9, 9]
        assert WrongTask()(view_of(ROWS, 2, byzantine=[2])).tolist() == [0, 1]

    @pytest.mark.parametrize(("task", "following"), [(0, 1), (4, 0)])
    def test_sends_the_vector_of_the_next_task(self, task: int, following: int) -> None:
        assert WrongTask("next")(view_of(ROWS, task)).tolist() == ROWS[following].tolist()


class TestPartialCorruption:
    def test_changes_one_of_the_gradients(self) -> None:
        gradients = fresh_rng().normal(0, 1, (6, 4))
        changed = set()

        for seed in range(40):
            view = view_of(gradients, 1, load=3, seed=seed)
            vector = PartialCorruption(-5.0)(view)
            (one,) = (k for k in (1, 2, 3) if np.allclose(vector, view.honest - 2 * gradients[k]))
            changed.add(one)

        assert changed == {1, 2, 3}

    def test_changes_the_whole_vector_at_load_1(self) -> None:
        assert PartialCorruption(-5.0)(view_of(ROWS, 3, load=1)).tolist() == [-10, -10]


# The rest is about LabelFlip.

BYZANTINE = 3


def prepared_with(*assignments: str, **changes: Any) -> PreparedRun:
    """Five devices, of which one flips the labels."""
    uncompressed = {"attack": {"kind": "label-flip"}, "compressor": {"kind": "identity"}}
    return small(f"devices.byzantine=[{BYZANTINE}]", *assignments, **uncompressed | changes)


def flipped(prepared: PreparedRun) -> Objective:
    """The objective with targets of the opposite sign, made from the data."""
    train = prepared.data.train
    targets = -train["targets"].astype(np.float64)
    return prepared.experiment.problem.objective(Data({**train, "targets": targets}))


def bits(payloads: Sequence[Payload | None]) -> list[bytes]:
    """The decoded vector of each device."""
    return [dense(payload).tobytes() for payload in payloads if payload is not None]


def test_targets_change_their_sign() -> None:
    prepared = prepared_with()
    model = np.linspace(-1, 1, 6)

    poisoned = LabelFlip().poisoned(prepared.objective)

    gradients, expected = (o.gradients(model, np.arange(5)) for o in (poisoned, flipped(prepared)))
    assert gradients.tobytes() == expected.tobytes()


def test_classes_are_mirrored() -> None:
    problem = SoftmaxRegression()
    data = problem.load(7, 0)
    labels = data.train["labels"]
    expected = problem.objective(Data({**data.train, "labels": 9 - labels}))
    model = np.linspace(-0.1, 0.1, expected.dimension)
    subsets = np.array([3])

    poisoned = LabelFlip().poisoned(problem.objective(data))

    assert set(labels.tolist()) == set(range(10))
    gradients = poisoned.gradients(model, subsets)
    assert gradients.tobytes() == expected.gradients(model, subsets).tobytes()


def test_the_number_of_classes_stays_if_the_first_does_not_occur() -> None:
    problem = SoftmaxRegression()
    train = problem.load(7, 0).train
    without_0 = Data({**train, "labels": np.maximum(train["labels"].astype(np.int64), 1)})
    objective = problem.objective(without_0)

    poisoned = objective.with_flipped_labels()

    assert poisoned.dimension == objective.dimension
    assert poisoned.labels.max() == 8
    assert objective.labels.max() == 9


def test_a_device_sends_the_coded_gradient_of_the_flipped_labels() -> None:
    prepared = prepared_with()
    plan = plan_round(prepared.method, ServerState(2, np.linspace(-1, 1, 6)))
    group = prepared.device_group()
    assignment = plan.assignment_for(range(5))

    payloads, _ = device_messages(group, assignment, {})

    on_flipped, _ = device_messages(
        custom_group(prepared, objective=flipped(prepared)), assignment, {}
    )
    honest, _ = device_messages(custom_group(prepared), assignment, {})
    expected = bits(honest)
    expected[BYZANTINE] = bits(on_flipped)[BYZANTINE]
    assert bits(payloads) == expected != bits(honest)


@pytest.mark.parametrize(
    ("estimator", "name"),
    [
        ({"kind": "ef21-sgdm"}, "momentum"),
        ({"kind": "byz-vr-dm21"}, "momentum"),  # also uses gradients at the last model
        ({"kind": "byz-dasha-page", "probability": 0.5}, "gradient"),
    ],
)
def test_the_estimators_state_is_of_the_flipped_labels(
    estimator: dict[str, Any], name: str
) -> None:
    compressor = {"kind": "random-sparsification", "keep": 4}
    prepared = prepared_with(estimator=estimator, compressor=compressor)
    groups = prepared.device_group(), custom_group(prepared, objective=flipped(prepared))
    states: list[DeviceStates] = [{}, {}]

    for round in range(4):
        accepted = dict.fromkeys(range(5), LastAccepted(round)) if round else {}
        server_state = ServerState(round, np.linspace(-1, 1, 6) * round, last_accepted=accepted)
        assignment = plan_round(prepared.method, server_state).assignment_for(range(5))
        results = [device_messages(g, assignment, s) for g, s in zip(groups, states, strict=True)]
        states = [state for _, state in results]

    payloads, on_flipped = (bits(sent) for sent, _ in results)
    assert payloads[BYZANTINE] == on_flipped[BYZANTINE]
    vectors = [[s[device].estimator[name].tobytes() for device in range(5)] for s in states]
    assert vectors[0][BYZANTINE] == vectors[1][BYZANTINE]
    assert vectors[0][0] != vectors[1][0]


def test_a_device_uses_the_minibatch_of_an_honest_one() -> None:
    prepared = prepared_with(
        "sampling.batch_size=2", problem={"kind": "least-squares", "samples": 40}
    )
    group = prepared.device_group()
    state = initial_state(prepared)
    plan = plan_round(prepared.method, replace(state, model=np.ones_like(state.model)))
    assignment = plan.assignment_for(range(5))

    payloads, _ = device_messages(group, assignment, {})

    poisoned = LabelFlip().poisoned(prepared.objective)
    expected, _ = device_messages(custom_group(prepared, objective=poisoned), assignment, {})
    assert bits(payloads)[BYZANTINE] == bits(expected)[BYZANTINE]


def test_labels_are_flipped_only_in_rounds_in_which_the_device_is_byzantine() -> None:
    prepared = prepared_with("devices.byzantine=1", "devices.redraw=true")
    group = prepared.device_group()
    honest = custom_group(prepared)
    byzantine = [byzantine_devices(prepared.experiment.devices, 1, round) for round in range(4)]

    for round in range(4):
        plan = plan_round(prepared.method, ServerState(round, np.ones(6)))
        assignment = plan.assignment_for(range(5))
        (sent, _), (expected, _) = (device_messages(g, assignment, {}) for g in (group, honest))
        pairs = enumerate(zip(bits(sent), bits(expected), strict=True))
        assert {device for device, (one, other) in pairs if one != other} == byzantine[round]

    assert len({*byzantine}) > 1


def test_labels_are_flipped_once_for_all_devices_of_a_process() -> None:
    calls = []

    class Counting(GivenGradients):
        def with_flipped_labels(self) -> GivenGradients:
            calls.append(1)
            return super().with_flipped_labels()

    prepared = prepared_with("devices.byzantine=[1, 2]")
    group = custom_group(prepared, LabelFlip(), objective=Counting(np.ones((5, 6))))

    device_messages(group, first_plan(prepared).assignment_for(range(5)), {})

    assert calls == [1]


def test_a_problem_without_labels_is_refused() -> None:
    class Unlabelled:
        dimension = 2

    unlabelled: Any = Unlabelled()
    with raises("conflict"):
        LabelFlip().poisoned(unlabelled)
