import pytest

from comlad.problems import SoftmaxRegression, Torch, rounding_bound


def test_grows_with_the_root_of_the_longest_sum() -> None:
    problem = SoftmaxRegression(split="iid")
    objective = problem.objective(problem.load(2, seed=0))  # 719 samples each, 650 parameters

    assert rounding_bound(objective) == 64 * 37 * 2**-53
    assert rounding_bound(objective, batch_size=26) == 64 * 26 * 2**-53


@pytest.mark.torch
def test_takes_the_widest_layer_of_a_network() -> None:
    problem = Torch(model="mlp", data="digits")  # 100 hidden units

    assert rounding_bound(problem.objective(problem.load(2, seed=0)), 21) == 64 * 11 * 2**-24
