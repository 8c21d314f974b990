"""Pickles whose arrays are not copied. tests/integration/gpu has the tests of their devices."""

import pickle
import tracemalloc
from importlib import import_module
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from comlad.arrays.blocks import blocks
from comlad_device.script._serialization import ArrayPickler, ArrayUnpickler, Placement, to_bytes
from comlad_device.script._state import ScriptState
from comlad_device.script.model.tensors import ModelTensors


@pytest.fixture
def torch() -> Any:
    return import_module("torch")


def serialized(value: Any) -> bytes:
    return to_bytes(ArrayPickler(Placement()).serialize(value))


def round_trip(value: Any) -> Any:
    return ArrayUnpickler(serialized(value), Placement()).load()


def test_restores_arrays_of_every_layout_with_their_own_memory() -> None:
    matrix = np.arange(6.0).reshape(2, 3)
    arrays = [matrix, matrix.T, matrix[:, ::2], np.zeros(0), np.array(3), np.array([None, "a"])]

    restored = round_trip(arrays)

    for original, copy in zip(arrays, restored, strict=True):
        np.testing.assert_array_equal(copy, original, strict=True)
        assert copy.flags.writeable
        assert not np.shares_memory(copy, original)
    assert restored[1].flags.f_contiguous


@pytest.mark.parametrize("block_size", [1, 7, 64, 10_000])
def test_the_bytes_do_not_depend_on_the_blocks_in_which_they_are_read(block_size: int) -> None:
    rng = np.random.default_rng(0)
    arrays = [rng.integers(256, size=size, dtype=np.uint8) for size in (0, 1, 5, 0, 0, 64, 3, 0)]
    vector = ArrayPickler(Placement()).serialize(arrays)

    data = b"".join(vector[block].tobytes() for block in blocks(len(vector), block_size))

    restored = ArrayUnpickler(data, Placement()).load()
    assert [each.tolist() for each in restored] == [each.tolist() for each in arrays]


def test_a_block_inside_one_array_is_not_copied() -> None:
    array = np.zeros(10, np.uint8)
    vector = ArrayPickler(Placement()).serialize(array)

    assert np.shares_memory(vector[len(vector) - 10 :], array)


def test_reads_a_plain_pickle() -> None:
    data = pickle.dumps({"moment": np.ones(2)}, pickle.HIGHEST_PROTOCOL)

    assert ArrayUnpickler(data, Placement()).load()["moment"].tolist() == [1, 1]


@pytest.mark.parametrize("library", ["numpy", pytest.param("torch", marks=pytest.mark.torch)])
def test_a_snapshot_reads_the_arrays_of_a_state_without_copying_them(library: str) -> None:
    zeros = import_module(library).zeros
    model = {"w": zeros(1), "head": zeros(2**19)}
    state = {"anchor": zeros(2**19)}
    script_state = ScriptState(model, ["head"], state)
    script_state.begin(facts={})
    state["added"] = zeros(2**19)
    arrays = [model["head"], *state.values()]

    tracemalloc.start()
    snapshot = script_state.capture()
    for array in arrays:
        array[:] = 1  # only a snapshot that has copied nothing sees this
    nonzero_bytes = sum(np.count_nonzero(values) for _, values in snapshot.blocks())
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert nonzero_bytes > 3 * 2 * 2**19  # the number 1.0 has two nonzero bytes
    assert peak < 2**20  # each array has at least 2**21 bytes


@pytest.mark.torch
class TestTensors:
    def test_keep_their_bits_types_and_strides(self, torch: Any) -> None:
        values = torch.randn(2, 3, 4, 5)
        dtypes = [torch.bfloat16, torch.float64, torch.bool, torch.int64, torch.float8_e4m3fn]
        tensors = [values.to(dtype) for dtype in dtypes]
        tensors += [values.to(memory_format=torch.channels_last), values[1, :, ::2], values.sum()]
        tensors += [torch.randn(3, dtype=torch.complex64).conj(), torch.ones(1).expand(4)]

        for original, copy in zip(tensors, round_trip(tensors), strict=True):
            assert (copy.dtype, copy.stride()) == (original.dtype, original.stride())
            assert copy.tolist() == original.tolist()

    def test_keep_their_class_and_layout(self, torch: Any) -> None:
        parameter = torch.nn.Parameter(torch.ones(2))
        parameter.note = "kept"
        meta = torch.empty(3, device="meta")

        restored = round_trip([parameter, torch.eye(2).to_sparse(), meta, meta.device])

        assert isinstance(restored[0], torch.nn.Parameter)
        assert (restored[0].requires_grad, restored[0].note) == (True, "kept")
        assert restored[1].to_dense().tolist() == [[1, 0], [0, 1]]
        assert restored[2].is_meta
        assert restored[3] == meta.device

    def test_views_of_one_buffer_are_saved_once_and_stay_views(self, torch: Any) -> None:
        flat = torch.zeros(10_000)
        value = [flat, *flat.split(1000)]

        restored = round_trip(value)
        restored[2] += 1

        assert len(serialized(value)) < 1.1 * flat.nbytes
        assert restored[0][999:1001].tolist() == [0, 1]

    def test_two_references_to_a_generator_stay_one_generator(self, torch: Any) -> None:
        generator = torch.Generator().manual_seed(1)

        first, second = round_trip([generator, generator])

        assert first is second
        assert first.get_state().equal(generator.get_state())

    def test_empty_tensors_can_grow_separately(self, torch: Any) -> None:
        first, second = round_trip([torch.empty(0), torch.empty(0)])

        first.resize_(2).fill_(1)
        second.resize_(2).fill_(2)

        assert first.tolist() == [1, 1]

    def test_a_tensor_in_a_state_is_restored_in_place_even_if_it_is_trained(
        self, torch: Any
    ) -> None:
        temperature = torch.zeros(2, requires_grad=True)
        sparse = torch.eye(2).to_sparse()
        script_state = ScriptState({"w": np.zeros(1)}, [], [temperature, sparse])
        script_state.begin(facts={})
        temperature.data += 1

        script_state.restore(None)

        assert temperature.tolist() == [0, 0]

    def test_a_rank_restores_only_its_own_shard(
        self, torch: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        values = torch.zeros(4)
        # A stand-in for a DTensor, whose first half belongs to this rank.
        kind = type("Sharded", (torch.Tensor,), {"to_local": lambda _: values[:2]})
        monkeypatch.setattr(import_module("torch.distributed.tensor"), "DTensor", kind)
        script_state = ScriptState({"w": np.zeros(1)}, [], [values.as_subclass(kind)])
        script_state.begin(facts={})
        values += 1

        script_state.restore(None)

        assert values.tolist() == [0, 0, 1, 1]

    def test_a_slice_in_a_state_is_saved_without_the_rest(self, torch: Any) -> None:
        dataset = torch.zeros(100_000)
        script_state = ScriptState({"w": np.zeros(1)}, [], {"first": dataset[:10]})

        assert len(script_state.capture()) < 1000


@pytest.mark.torch
class TestStateOfADifferentMachine:
    def restore(self, state: Any, contents: dict[str, Any]) -> None:
        anchors = ScriptState({"w": np.zeros(1)}, [], state).anchors
        anchors.restore(contents, paths=contents)

    def test_a_cuda_generator_seeds_a_cpu_generator(self, torch: Any) -> None:
        def draw(offset: int) -> float:
            # CUDA's state consists of a seed and an offset, with eight bytes each.
            cuda_state = torch.tensor([7, offset]).view(torch.uint8)
            generator = torch.Generator().manual_seed(7)
            self.restore({"noise": generator}, {"state['noise']": cuda_state})
            return float(torch.rand(1, generator=generator))

        first_draw = float(torch.rand(1, generator=torch.Generator().manual_seed(7)))

        assert draw(offset=4) == draw(offset=4)
        assert len({first_draw, draw(offset=4), draw(offset=8)}) == 3

    def test_a_disabled_scaler_leaves_an_enabled_one_unchanged(self, torch: Any) -> None:
        disabled = torch.amp.GradScaler("cpu", enabled=False)
        scaler = torch.amp.GradScaler("cpu", init_scale=8)

        self.restore({"scaler": scaler}, {"state['scaler']": disabled.state_dict()})

        assert scaler.get_scale() == 8
        enabled = torch.amp.GradScaler("cpu", init_scale=4)
        self.restore({"scaler": scaler}, {"state['scaler']": enabled.state_dict()})
        assert scaler.get_scale() == 4


@pytest.mark.torch
class TestPlacement:
    """The meta device stands in for an accelerator that holds tensors."""

    def moved(self, value: Any, source: Placement, target: Placement) -> Any:
        return ArrayUnpickler(to_bytes(ArrayPickler(source).serialize(value)), target).load()

    def test_only_tensors_that_look_like_weights_leave_the_cpu_with_the_model(
        self, torch: Any
    ) -> None:
        moving = [torch.ones(2), torch.ones(2, dtype=torch.bfloat16)]
        staying = [
            torch.ones(1),
            torch.ones(2, dtype=torch.float64),
            torch.ones(2, dtype=torch.int32),
        ]
        value = moving, staying, torch.device("cpu"), torch.Generator()

        moving, staying, device, generator = self.moved(value, Placement(), Placement("meta"))

        assert {tensor.device.type for tensor in moving} == {"meta"}
        assert {tensor.device.type for tensor in staying} == {"cpu"}
        assert (device.type, generator.device.type) == ("meta", "cpu")

    def test_a_tensor_that_was_not_with_the_model_stays_on_the_cpu(self, torch: Any) -> None:
        assert self.moved(torch.ones(2), Placement("cuda:0"), Placement("meta")).is_cpu

    @pytest.mark.parametrize(
        ("saved", "gpus", "expected"),
        [
            ("cuda:3", 4, "meta"),  # the model's device
            ("cuda:1", 2, "cuda:1"),
            ("cuda:2", 2, "cuda"),
            ("cuda", 1, "cuda"),
            ("cuda:0", 1, "cuda:0"),
            ("cuda:0", 0, "meta"),
        ],
    )
    def test_a_device_is_replaced_only_if_it_follows_the_model_or_is_missing(
        self, torch: Any, monkeypatch: Any, saved: str, gpus: int, expected: str
    ) -> None:
        monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)

        device = self.moved(torch.device(saved), Placement("cuda:3"), Placement("meta"))

        assert str(device) == expected

    def test_a_device_mesh_is_replaced_by_that_of_the_new_process(self, torch: Any) -> None:
        old = [object(), object()]
        new = [object(), object()]

        restored = self.moved([old[1], old[0]], Placement(meshes=old), Placement(meshes=new))

        assert restored == [new[1], new[0]]

    def test_a_state_follows_the_place_of_its_model_when_the_loop_starts(self, torch: Any) -> None:
        def begun(state: Any, device: str) -> ScriptState:
            script_state = ScriptState(torch.nn.Linear(1, 1), [], state)
            with patch.object(ModelTensors, "device", device):
                script_state.begin(facts={})
            return script_state

        first: dict[str, Any] = {}
        saved = begun(first, "cpu")
        first["moment"] = torch.ones(2)
        second: dict[str, Any] = {}

        begun(second, "meta").restore(to_bytes(saved.capture()))

        assert second["moment"].is_meta
