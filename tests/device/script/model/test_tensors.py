"""Copying weights between a user's model and the vectors of a run."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save_file
from support.expected_errors import raises

import comlad
from comlad.arrays.tensors import Layout, flatten, read_tensors, total_size
from comlad_device.script.model.tensors import ModelTensors
from comlad_device.script.model.unsent import unsent_differences


def layout_of(model: Any, directory: Path, keep_local: list[str] | None = None) -> Layout:
    comlad.save_initial(model, directory / "initial", keep_local=keep_local or [])
    return read_tensors(directory / "initial")[0]


def arrays() -> dict[str, Any]:
    return {"body": np.ones((2, 3), np.float32), "head.bias": np.ones(2, np.float32)}


def test_separates_parameters_from_statistics_and_counters(tmp_path: Path) -> None:
    model = arrays() | {"norm/moving_variance": np.ones(3, np.float32), "steps": np.array(7)}

    layout = layout_of(model, tmp_path)

    assert layout.parameters == {"body": (2, 3), "head.bias": (2,)}
    assert layout.buffers == {"norm/moving_variance": (3,), "steps": ()}
    assert (layout.integers, layout.dtype) == ({"steps": "int64"}, "float32")
    assert Layout.from_json(layout.to_json()) == layout


@pytest.mark.parametrize(
    "name", ["norm/mean", "norm.var.value", "['norm']['var'].value", "norm/~/mean_ema/average"]
)
def test_recognizes_statistics_by_name(name: str) -> None:
    assert ModelTensors(arrays() | {name: np.ones(3)}, []).buffers == {name}


@pytest.mark.parametrize("name", ["mean", "encoder/mean/kernel", "encoder/log_var", "a/variable"])
def test_does_not_mistake_a_parameter_for_a_statistic(name: str) -> None:
    assert not ModelTensors(arrays() | {name: np.ones(3)}, []).buffers


def test_explicit_buffers_replace_the_default_names(tmp_path: Path) -> None:
    model = arrays() | {"prior/mean": np.ones(3), "norm/scale": np.ones(3), "steps": np.array(7)}
    comlad.save_initial(model, tmp_path / "initial", buffers=["norm/*"])
    layout = read_tensors(tmp_path / "initial")[0]

    assert [*layout.buffers] == ["norm/scale", "steps"]
    ModelTensors(model, [], ["norm/*"]).check(layout)
    with raises("mismatch") as caught:
        ModelTensors(model, []).check(layout)
    assert "keep_local= and buffers=" in str(caught.value)
    with raises("unknown-name", "buffers"):
        ModelTensors(model, [], ["norms/*"])


def test_round_trips_a_read_only_bfloat16_array_as_jax_has(tmp_path: Path) -> None:
    import ml_dtypes  # it would add a second to the collection in every worker

    model = {"w": np.array([1.5, -3], ml_dtypes.bfloat16)}
    model["w"].flags.writeable = False
    layout = layout_of(model, tmp_path)
    tensors = ModelTensors(model, [])

    tensors.load(layout.parameters, np.array([0.2501, 7], np.float32))

    assert layout.dtype == "float32"
    assert model["w"].dtype == ml_dtypes.bfloat16
    assert tensors.read_into(layout.parameters, np.zeros(2)).tolist() == [0.25, 7]


def test_assigns_to_a_variable_as_keras_has_instead_of_replacing_it(tmp_path: Path) -> None:
    class Variable:
        values = np.ones(2, np.float32)

        def __array__(self, dtype: Any = None, copy: Any = None) -> Any:
            return self.values.copy()

        def assign(self, values: Any) -> None:
            self.values = values

    variable = Variable()
    model = {"kernel": variable}

    ModelTensors(model, []).load(layout_of(model, tmp_path).parameters, np.array([2.0, 3.0]))

    assert model["kernel"] is variable
    assert variable.values.tolist() == [2, 3]


def test_loads_in_place_or_replaces_a_read_only_array(tmp_path: Path) -> None:
    model = arrays()
    body = model["body"]
    model["head.bias"].flags.writeable = False

    ModelTensors(model, []).load(layout_of(model, tmp_path).parameters, np.arange(8.0))

    assert body.ravel().tolist() == [0, 1, 2, 3, 4, 5]
    assert (model["head.bias"].tolist(), model["head.bias"].dtype) == ([6, 7], np.float32)


def test_neither_loads_nor_reads_a_local_tensor_that_the_server_has(tmp_path: Path) -> None:
    layout = layout_of(arrays(), tmp_path)
    model = arrays() | {"head.bias": np.full(5, 9.0)}
    tensors = ModelTensors(model, ["head.*"])

    tensors.check(layout)
    tensors.load(layout.parameters, np.full(8, 2.0))

    assert model["head.bias"].tolist() == [9] * 5
    assert tensors.read_into(layout.parameters, np.zeros(8)).tolist() == [2] * 6 + [0, 0]


@pytest.mark.parametrize(
    ("model", "named"),
    [
        (arrays() | {"body": np.ones((3, 2))}, "'body' has shape (3, 2) in this model, but (2, 3)"),
        (arrays() | {"extra": np.ones(1)}, "server's model lacks the tensor 'extra'"),
        ({"body": np.ones((2, 3)), "top": np.ones(2)}, "'head.bias' (only in this model: top)"),
        (arrays() | {"head.bias": np.ones(2, int)}, "'head.bias' is a buffer only here"),
    ],
)
def test_names_a_mismatch(model: Any, named: str, tmp_path: Path) -> None:
    with raises("mismatch", "model") as caught:
        ModelTensors(model, []).check(layout_of(arrays(), tmp_path))

    assert named in str(caught.value)


def test_refuses_a_pattern_that_would_keep_nothing_private() -> None:
    with raises("unknown-name", "keep_local"):
        ModelTensors(arrays(), ["heads.*"])


@pytest.mark.parametrize(
    "model", [[np.ones(2)], {"a": {"b": np.ones(2)}}, {"a": np.ones(2, complex)}]
)
def test_refuses_an_unsupported_model(model: Any) -> None:
    with raises("wrong-type", "model"):
        ModelTensors(model, [])


@pytest.mark.parametrize(
    ("constant", "code"),
    [(np.array([-np.inf]), "not-finite"), (np.array([2**40 + 1]), "wrong-type")],
)
def test_refuses_a_constant_that_a_run_would_change(
    constant: Any, code: Any, tmp_path: Path
) -> None:
    with raises(code):
        layout_of(arrays() | {"mask": constant}, tmp_path)

    assert not layout_of(arrays() | {"mask": constant}, tmp_path, ["mask"]).buffers


@pytest.mark.parametrize("text", ["[]", "{}", '{"parameters": {"a": [-1]}, "buffers": {}}', "\xff"])
def test_refuses_a_malformed_layout_from_the_server(text: str) -> None:
    with raises("invalid-value"):
        Layout.from_json(text)


@pytest.mark.torch
class TestPyTorch:
    @pytest.fixture
    def model(self) -> Any:
        nn = pytest.importorskip("torch").nn
        model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3), nn.Linear(3, 3))
        model[2].weight = model[0].weight
        model[3].requires_grad_(False)
        model.register_buffer("average", model[0].bias.detach().clone())
        return model

    def test_shares_tied_weights_once_and_frozen_ones_never(
        self, model: Any, tmp_path: Path
    ) -> None:
        layout = layout_of(model, tmp_path)

        assert [*layout.parameters] == ["0.bias", "0.weight", "1.bias", "1.weight", "2.bias"]
        statistics = ["1.num_batches_tracked", "1.running_mean", "1.running_var"]
        assert [*layout.buffers] == [*statistics, "average"]

    def test_activation_checkpointing_changes_nothing(self, model: Any, tmp_path: Path) -> None:
        from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

        layout = layout_of(model, tmp_path)
        unwrapped_file = (tmp_path / "initial").read_bytes()
        for index in range(len(model)):
            model[index] = checkpoint_wrapper(model[index])

        assert layout_of(model, tmp_path) == layout
        assert (tmp_path / "initial").read_bytes() == unwrapped_file
        ModelTensors(model, []).load(layout.parameters, np.full(21, 2, np.float32))
        assert model[0].bias.tolist() == [2, 2, 2]

    def test_unwraps_a_shared_ddp_module_under_each_of_its_names(
        self, model: Any, tmp_path: Path
    ) -> None:
        nn = pytest.importorskip("torch").nn
        # The constructor would need a process group.
        wrapper = object.__new__(nn.parallel.DistributedDataParallel)
        nn.Module.__init__(wrapper)
        wrapper.module = model

        wrapped = layout_of(nn.ModuleDict({"encoder": wrapper, "teacher": wrapper}), tmp_path)

        assert wrapped == layout_of(nn.ModuleDict({"encoder": model, "teacher": model}), tmp_path)

    def test_sees_through_a_wrapper_that_renames_and_detaches(
        self, model: Any, tmp_path: Path
    ) -> None:
        wrapper = pytest.importorskip("torch").nn.ModuleDict({"inner": model})
        wrapper.state_dict = lambda **_: model.state_dict()

        assert layout_of(wrapper, tmp_path) == layout_of(model, tmp_path)

    def test_refuses_a_wrapper_that_returns_renamed_copies(self, model: Any) -> None:
        wrapper = pytest.importorskip("torch").nn.ModuleDict({"inner": model})
        wrapper.state_dict = lambda **_: {x: y.clone() for x, y in model.state_dict().items()}

        with raises("missing", "model"):
            ModelTensors(wrapper, [])

    def test_refuses_buffer_patterns_for_a_module(self, model: Any) -> None:
        with raises("conflict", "buffers"):
            ModelTensors(model, [], ["average"])

    def test_checks_a_quantized_frozen_weight_through_its_inner_tensors(
        self, model: Any, tmp_path: Path
    ) -> None:
        from support.quantized_weights import quantize

        quantize(model[3])
        layout = layout_of(model, tmp_path)
        before = unsent_differences(ModelTensors(model, []), layout)
        model[3].weight.integers[0, 0] += 1

        assert "3.weight" not in {*layout.parameters, *layout.buffers}
        assert before == {}
        after = unsent_differences(ModelTensors(model, []), layout)
        assert after == {"3.weight": "has different values"}

    def test_keeps_a_tensor_local_under_all_its_names(self, model: Any, tmp_path: Path) -> None:
        assert "0.weight" not in layout_of(model, tmp_path, ["2.*"]).parameters

    def test_round_trips_a_half_precision_model(self, model: Any, tmp_path: Path) -> None:
        layout = layout_of(model.bfloat16(), tmp_path)
        tensors = ModelTensors(model, [])
        weight = model[0].weight

        for shapes in (layout.parameters, layout.buffers):
            tensors.load(shapes, values := np.arange(total_size(shapes), dtype=np.float32))
            assert tensors.read_into(shapes, np.zeros_like(values)).tolist() == values.tolist()
        assert weight is model[0].weight  # an optimizer still refers to it

    def test_keeps_the_precision_of_a_float64_model(self, model: Any, tmp_path: Path) -> None:
        layout = layout_of(model.double(), tmp_path)

        ModelTensors(model, []).load(layout.parameters, np.full(21, 0.1))

        assert (layout.dtype, model[0].bias[0].item()) == ("float64", 0.1)

    def test_reads_a_plain_bfloat16_state_dict(self, tmp_path: Path) -> None:
        torch = pytest.importorskip("torch")
        from safetensors.torch import save_file as save_torch

        save_torch({"w": torch.tensor([1.5, -3.0]).bfloat16()}, tmp_path / "initial")
        layout, saved = read_tensors(tmp_path / "initial")

        assert flatten(layout.parameters, saved, layout.dtype).tolist() == [1.5, -3]

    def test_refuses_a_file_that_counts_tied_weights_twice(
        self, model: Any, tmp_path: Path
    ) -> None:
        del model.average
        save_file({x: y.numpy() for x, y in model.state_dict().items()}, tmp_path / "initial")

        with raises("mismatch") as caught:
            ModelTensors(model, []).check(read_tensors(tmp_path / "initial")[0])

        assert "'0.weight' and '2.weight' are tied" in str(caught.value)

    def test_notices_a_parameter_that_is_unfrozen_later(self, model: Any, tmp_path: Path) -> None:
        layout = layout_of(model, tmp_path)
        model[3].requires_grad_(True)

        with raises("mismatch"):
            ModelTensors(model, []).check(layout)


@pytest.mark.parametrize("dtype", ["float32", "float16", "float64"])
def test_measures_the_change_from_the_rounded_weights(dtype: str, monkeypatch: Any) -> None:
    monkeypatch.setattr("comlad_device.script.model.tensors._BLOCK_VALUES", 4)
    model = {"head": np.ones(1, dtype), "transposed": np.zeros((2, 3), dtype).T}
    shapes = {"head": (1,), "transposed": (3, 2)}
    tensors = ModelTensors(model, ["head"])
    vector = np.linspace(0.1, 0.7, 7, dtype=np.float32)

    tensors.load(shapes, vector)
    tensors.read_rounded_into(shapes, vector)
    model["transposed"][2, 0] = 0

    expected = [0, 0, 0, 0, 0, 0.6, 0]
    assert tensors.subtract_from(shapes, vector) == pytest.approx(expected, rel=1e-3, abs=0)


@pytest.mark.torch
def test_classifies_the_parameters_of_a_dict_as_those_of_a_module() -> None:
    torch = pytest.importorskip("torch")
    module = torch.nn.Module()
    module.running_mean = torch.nn.Parameter(torch.ones(2))  # trained, despite its name
    for name in ("float32", "int8", "complex64"):
        values = torch.ones(2, dtype=getattr(torch, name))
        module.register_parameter(name, torch.nn.Parameter(values, requires_grad=False))

    for buffers in (None, ()):
        tensors = ModelTensors(dict(module.named_parameters()), [], buffers)

        assert tensors.frozen == ModelTensors(module, []).frozen == {"float32", "int8", "complex64"}
        assert tensors.sent_names == [["running_mean"]]
        assert not tensors.buffers


@pytest.mark.torch
def test_a_detached_alias_is_frozen_but_a_master_copy_and_a_declared_buffer_are_sent() -> None:
    torch = pytest.importorskip("torch")
    layer = torch.nn.Linear(2, 2).requires_grad_(False)
    table = torch.nn.Parameter(torch.ones(2), requires_grad=False)
    model = {
        "layer": layer,
        "layer_alias": layer.weight.detach(),
        "table": table,
        "table_alias": table.detach(),
        "master": layer.weight.detach().clone(),
        "declared": torch.nn.Parameter(torch.ones(2), requires_grad=False),
    }

    tensors = ModelTensors(model, [], buffers=["declared"])

    assert tensors.sent_names == [["master"], ["declared"]]
