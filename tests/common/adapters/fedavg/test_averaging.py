"""Rounds as Flower and NVFlare have them, without either."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from support.notices import codes

from comlad.adapters.fedavg import GlobalModel, RobustAveraging
from comlad.algorithms.aggregation import Aggregation
from comlad.errors import ConfigError, MessageError, Notice


def arrays(weight: float, variance: float, batches: int = 7) -> dict[str, Any]:
    values = {"weight": [float(weight)], "bn.running_var": [float(variance)], "batches": batches}
    return {name: np.array(value) for name, value in values.items()}


MODEL = GlobalModel(arrays(1, 1))


def weighted(rule: Any, f: float, **options: Any) -> tuple[RobustAveraging, list[Notice]]:
    log: list[Notice] = []
    rule = Aggregation.of(rule)
    return RobustAveraging(rule, f, log.append, "node", is_weighted=True, **options), log


def run(averaging: RobustAveraging, samples: Sequence[Any], replies: Sequence[Any]) -> list[Any]:
    """The values of the next model; a client whose reply is None is missing."""
    averaging.start(range(len(samples)))
    for client, (count, sent) in enumerate(zip(samples, replies, strict=True)):
        try:
            if sent is not None:
                averaging.record_sample_count(client, count, "n")
                averaging.accept(client, {"loss": sent["weight"].item()}, MODEL.read(sent))
        except MessageError as error:
            averaging.reject(client, error)
    return [array.item() for array in (averaging.next_model(MODEL) or {}).values()]


def test_refuses_an_aggregator_that_needs_a_validation_loss() -> None:
    with pytest.raises(ConfigError, match="needs a validation loss"):
        weighted("validated-weights", f=1)


def test_if_all_agree_that_is_the_result() -> None:
    averaging, _ = weighted("trimmed-mean", 2)

    result = run(averaging, [20] * 6 + [80] * 4, [arrays(0.04, 1e-20, 2**60 + 1)] * 10)

    assert result == [pytest.approx(0.04), 1e-20, 2**60 + 1]


def test_buffers_do_not_decide_distances_and_get_the_weighted_median() -> None:
    averaging, _ = weighted("krum", 0.2)
    # By the variances, the Byzantine reply would be the central one.
    replies = [arrays(2, 10, 1), arrays(2, 20, 2), arrays(-3, 55, 3), arrays(2, 90, 4)]

    assert run(averaging, [20, 15, 10, 55], replies) == [2, 90, 4]


def test_trims_samples_of_metrics_and_names_large_clients_once() -> None:
    averaging, log = weighted("trimmed-mean", 0.2)
    replies = [arrays(weight, 1) for weight in (2, 1e9, 1e9, 1e9)]

    for _ in range(2):
        assert run(averaging, [85, 5, 5, 5], replies)[0] == 2

    assert averaging.average_metrics() == {"loss": 2}
    assert codes(log[1:]) == ["weight-too-large"]
    assert log[1].text.startswith("node 0 has 85 %")


def test_a_missing_client_does_not_lower_f() -> None:
    averaging, log = weighted("trimmed-mean", 0.2)
    run(averaging, [70, 20, 10], [arrays(2, 1)] * 3)

    assert run(averaging, [70, 20, 10], [None, arrays(-9, 1), arrays(2, 1)]) == []
    assert "20 of the 30 samples" in log[-1].text


def test_the_weight_follows_the_latest_count_up_to_the_certified_one() -> None:
    averaging, _ = weighted("mean", 0, certified={0: 30, 1: 90})
    replies = [arrays(0, 1), arrays(4, 1)]

    assert [run(averaging, [30, count], replies)[0] for count in (10, 30, 10**9)] == [1, 2, 3]


def test_a_second_reply_in_a_round_does_not_change_the_weight() -> None:
    averaging, _ = weighted("mean", 0)
    run(averaging, [30, 10], [arrays(0, 1), arrays(4, 1)])

    averaging.record_sample_count(1, 90, "n")

    assert averaging.average_metrics() == {"loss": 1}


@pytest.mark.parametrize("count", [None, 0, -3, 2.5, True, "9", math.nan, math.inf, 1e300, [5]])
def test_an_impossible_number_of_samples_is_one_of_the_f(count: Any) -> None:
    averaging, log = weighted("trimmed-mean", 1)

    assert run(averaging, [30, 10.0, count], [arrays(w, 1) for w in (0, 4, 99)])[0] == 1
    assert log[0].code == "adapter-reply-rejected"
    assert log[0].text.startswith("the reply of node 2 is rejected: n")
