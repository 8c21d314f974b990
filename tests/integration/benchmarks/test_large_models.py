"""The memory and disk space of a real site, as studies/performance states them."""

import sys
from dataclasses import replace

import pytest

from benchmarks.large_models import Workload, measure

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


def test_a_site_holds_two_copies_of_the_model_and_three_at_the_end() -> None:
    # Ten million parameters are enough for the code paths of large vectors.
    workload = Workload("robust-fine-tuning", tensors=10, sites=1, rounds=3, checkpoint_every=0)

    costs = measure(workload)

    # The working memory is less than one model, so one more copy would exceed each upper bound.
    assert 2 <= costs["site: memory during rounds, models"] < 3.5
    assert 3 <= costs["site: memory, models"] < 4.3
    assert costs["site: disk, models"] == pytest.approx(workload.rounds, abs=0.01)


def test_a_state_takes_two_more_copies_of_its_size() -> None:
    workload = Workload("fedavg", tensors=20, sites=1, rounds=3, checkpoint_every=0)

    without_state = measure(workload)
    with_state = measure(replace(workload, state="momentum"))

    # The script keeps the initial state, and the device process receives each snapshot.
    memory = "site: memory during rounds, models"
    assert with_state[memory] - without_state[memory] < 2.5


def test_fails_if_the_server_refuses_the_experiment() -> None:
    workload = Workload("no-such-preset", tensors=1, sites=1, rounds=3, checkpoint_every=0)

    with pytest.raises(RuntimeError, match="the server failed"):
        measure(workload)
