"""The report of `comlad check`."""

from comlad_lab.check._report import describe_names


def test_lists_few_names_in_full() -> None:
    assert describe_names(["0.weight", "2.weight"]) == "0.weight, 2.weight"


def test_groups_the_layers_of_a_large_model() -> None:
    layers = [f"layers.{i}.{part}" for i in range(32) for part in ("fc1", "fc2", "norm")]
    heads = [f"head_{letter}" for letter in "abcde"]

    text = describe_names(["conv1", *layers, *heads])

    assert (
        text == "conv1, layers.*.fc* (64), layers.*.norm (32), head_a, head_b, head_c, and 2 more"
    )
