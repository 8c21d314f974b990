"""Comparing frozen parameters and non-persistent buffers with those of the initial model."""

import json
import pickle
import zlib
from base64 import b64encode
from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save_file
from support.expected_errors import raises

import comlad
from comlad.arrays.tensors import Layout, read_layout
from comlad.errors import ConfigError
from comlad_device.script._communicator import Communicator
from comlad_device.script._guards import Guards
from comlad_device.script.model.tensors import ModelTensors
from comlad_device.script.model.unsent import summarize_unsent, unsent_differences

pytestmark = pytest.mark.torch
torch = pytest.importorskip("torch")
nn = torch.nn

DIFFERENT = ["'base' has different values"]
DTYPES = [torch.float64, torch.float32, torch.bfloat16, torch.float16]


def normal(*shape: int, seed: int = 0) -> Any:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def with_frozen(**tensors: Any) -> Any:
    model = nn.Linear(2, 1)
    for name, tensor in tensors.items():
        model.register_parameter(name, nn.Parameter(tensor, requires_grad=False))
    return model


def with_buffers(**tensors: Any) -> Any:
    model = nn.Linear(2, 1)
    for name, tensor in tensors.items():
        model.register_buffer(name, tensor, persistent=False)
    return model


def layout_of(model: Any, keep_local: tuple[str, ...] = ()) -> Layout:
    unsent = summarize_unsent(ModelTensors(model, keep_local))
    layout = Layout({"bias": (1,), "weight": (1, 2)}, buffers={}, integers={}, unsent=unsent)
    return Layout.from_json(layout.to_json())


def differences(initial: Any, site: Any, keep_local: tuple[str, ...] = ()) -> list[str]:
    found = unsent_differences(ModelTensors(site, keep_local), layout_of(initial))
    return [f"{name!r} {difference}" for name, difference in found.items()]


def rotary_table(positions: int, dtype: Any = torch.float32, base: int = 10_000) -> Any:
    frequencies = 1 / base ** (torch.arange(0, 32, 2, dtype=dtype) / 32)
    return torch.outer(torch.arange(positions, dtype=dtype), frequencies).cos().float()


def mask(masked: float, dtype: Any = torch.float32, diagonal: int = 1) -> Any:
    return torch.full((16, 16), masked, dtype=dtype).triu(diagonal)


@pytest.mark.parametrize("initial_dtype", DTYPES, ids=str)
@pytest.mark.parametrize("site_dtype", DTYPES, ids=str)
@pytest.mark.parametrize("build", [with_frozen, with_buffers])
class TestEveryPairOfDtypes:
    def test_accepts_the_same_weights(
        self, build: Callable[..., Any], initial_dtype: Any, site_dtype: Any
    ) -> None:
        # The tiny values underflow in float16. Small tensors have the most variable errors.
        weights = {"matrix": normal(64, 64), "tiny": 1e-9 * normal(9), "empty": normal(0)}
        weights |= {f"scalar{seed}": normal(1, seed=seed)[0] for seed in range(8)}

        initial = build(**weights).to(initial_dtype)
        assert differences(initial, build(**weights).to(site_dtype)) == []

    def test_notices_one_added_token(
        self, build: Callable[..., Any], initial_dtype: Any, site_dtype: Any
    ) -> None:
        # The new rows differ by 0.03 √(2 / 300) = 0.2% of the norm, as much as rounding does.
        pretrained = normal(300, 1024)
        initial = torch.cat([pretrained, 0.03 * normal(1, 1024, seed=1)]).to(initial_dtype)
        site = torch.cat([pretrained, 0.03 * normal(1, 1024, seed=2)]).to(site_dtype)

        assert differences(build(base=initial), build(base=site)) == DIFFERENT


class TestValues:
    @pytest.mark.parametrize(
        ("initial_dtype", "site_dtype"),
        [
            (torch.float32, torch.float32),
            (torch.float32, torch.bfloat16),
            (torch.bfloat16, torch.float32),
            (torch.bfloat16, torch.bfloat16),
            (torch.float32, torch.float16),
        ],
    )
    def test_notices_fine_tuning_that_is_smaller_than_rounding(
        self, initial_dtype: Any, site_dtype: Any
    ) -> None:
        base = normal(64, 64)
        tuned = base + 1e-3 * normal(64, 64, seed=1)  # bfloat16 rounds by 1.7e-3

        initial = with_frozen(base=base.to(initial_dtype))
        assert differences(initial, with_frozen(base=tuned.to(site_dtype))) == DIFFERENT

    @pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
    def test_notices_fine_tuning_of_a_bfloat16_checkpoint(self, dtype: Any) -> None:
        base = normal(64, 64).bfloat16()
        tuned = (base.float() + 3e-3 * normal(64, 64, seed=1)).bfloat16()

        assert differences(with_frozen(base=base), with_frozen(base=base.to(dtype))) == []
        assert differences(with_frozen(base=base), with_frozen(base=tuned.to(dtype))) == DIFFERENT

    def test_does_not_round_away_a_difference_between_float32_tensors(self) -> None:
        base = normal(64, 64).bfloat16().float()

        assert differences(with_frozen(base=base), with_frozen(base=1.001 * base)) == DIFFERENT

    # The first pair of rows has the same position in two blocks.
    @pytest.mark.parametrize("rows", [[3, 259], [3, 4]])
    def test_notices_swapped_rows(self, rows: list[int]) -> None:
        base = normal(600, 1024)
        swapped = base.clone()
        swapped[rows] = base[rows[::-1]]

        assert differences(with_frozen(base=base), with_frozen(base=swapped)) == DIFFERENT

    @pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
    def test_notices_one_flipped_singular_vector(self, dtype: Any) -> None:
        vectors = torch.linalg.svd(normal(128, 128)).U.to(dtype)
        flipped = vectors.clone()
        flipped[:, 77] *= -1

        assert differences(with_buffers(base=vectors), with_buffers(base=flipped)) == DIFFERENT

    @pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
    def test_accepts_the_last_bits_of_computed_weights(self, dtype: Any) -> None:
        base = normal(256, 256)
        recomputed = base + 1e-6 * normal(256, 256, seed=1)

        initial = with_frozen(base=base.to(dtype))
        assert differences(initial, with_frozen(base=recomputed.to(dtype))) == []

    def test_tells_the_rounding_of_a_rotary_table_from_a_different_base(self) -> None:
        initial = with_buffers(base=rotary_table(2**15))

        assert differences(initial, with_buffers(base=rotary_table(2**15, torch.float64))) == []
        assert (
            differences(initial, with_buffers(base=rotary_table(2**15, base=10_100))) == DIFFERENT
        )

    @pytest.mark.parametrize("dtype", DTYPES, ids=str)
    def test_treats_the_minimum_of_a_dtype_as_infinite(self, dtype: Any) -> None:
        initial = with_buffers(base=mask(-np.inf))
        lowest = torch.finfo(dtype).min

        assert differences(initial, with_buffers(base=mask(lowest, dtype))) == []
        assert differences(initial, with_buffers(base=mask(lowest, dtype, diagonal=2))) == DIFFERENT

    @pytest.mark.parametrize("special", [-np.inf, np.inf, np.nan, 3e38])
    def test_compares_the_finite_values_next_to_special_ones(self, special: float) -> None:
        initial = with_buffers(base=mask(special) + normal(16, 16))

        assert differences(initial, initial) == []
        assert differences(initial, with_buffers(base=mask(special))) == DIFFERENT

    def test_compares_values_that_overflow_float16(self) -> None:
        initial = with_buffers(base=torch.tensor([1e5]))

        assert differences(initial, with_buffers(base=torch.tensor([2e5]))) == DIFFERENT

    def test_compares_integers_exactly_in_any_dtype(self) -> None:
        indices = torch.arange(10_000)
        changed = indices.clone()
        changed[5_000] += 1
        initial = with_buffers(base=indices)

        assert differences(initial, with_buffers(base=indices.int())) == []
        assert differences(initial, with_buffers(base=indices.float())) == []
        assert differences(initial, with_buffers(base=changed)) == DIFFERENT

    def test_ignores_the_order_in_memory(self) -> None:
        base = normal(32, 32)
        initial = with_frozen(base=base)

        assert differences(initial, with_frozen(base=base.T.contiguous().T)) == []
        assert differences(initial, with_frozen(base=base.T)) == DIFFERENT

    def test_compares_the_positions_in_a_sparse_tensor(self) -> None:
        initial = with_buffers(base=torch.eye(4).to_sparse())

        assert differences(initial, initial) == []
        assert (
            differences(initial, with_buffers(base=torch.eye(4).flip(0).to_sparse())) == DIFFERENT
        )

    def test_compares_complex_values(self) -> None:
        table = torch.polar(torch.ones(8), normal(8))
        initial = with_buffers(base=table)

        assert differences(initial, with_buffers(base=table.clone())) == []
        assert differences(initial, with_buffers(base=table.conj())) == DIFFERENT

    def test_is_unaffected_by_autocast(self) -> None:
        model = with_frozen(base=normal(64, 64))
        layout = layout_of(model)

        with torch.autocast("cpu"):
            assert unsent_differences(ModelTensors(model, []), layout) == {}


class TestNames:
    @pytest.mark.parametrize(
        ("shapes", "expected"),
        [
            ({}, "'base' is missing here"),
            ({"base": (2, 3), "more": (1,)}, "'more' is not in the initial model"),
            ({"base": (3, 2)}, "'base' has shape (3, 2) instead of (2, 3)"),
        ],
    )
    def test_names_a_missing_extra_or_reshaped_parameter(
        self, shapes: dict[str, Any], expected: str
    ) -> None:
        site = with_frozen(**{name: torch.ones(shape) for name, shape in shapes.items()})

        assert differences(with_frozen(base=torch.ones(2, 3)), site) == [expected]

    @pytest.mark.parametrize("positions", [None, 0, 32])
    def test_accepts_a_cache_that_is_unbuilt_or_resized(self, positions: int | None) -> None:
        built = with_buffers(cache=rotary_table(16))
        other = with_buffers(cache=None if positions is None else rotary_table(positions))

        assert differences(built, other) == differences(other, built) == []

    def test_skips_tensors_without_values(self) -> None:
        loaded = with_buffers(lazy=normal(3), offloaded=normal(3))
        empty = with_buffers(lazy=nn.UninitializedBuffer(), offloaded=normal(3).to("meta"))

        assert differences(loaded, empty) == differences(empty, loaded) == []

    def test_accepts_weights_that_only_one_side_ties(self) -> None:
        untied = with_frozen(first=normal(4), second=normal(4))
        tied = with_frozen(first=normal(4))
        tied.second = tied.first

        assert differences(tied, untied) == differences(untied, tied) == []

    @pytest.mark.parametrize("build", [with_frozen, with_buffers])
    def test_skips_a_local_tensor(self, build: Callable[..., Any]) -> None:
        initial = build(base=normal(4))
        site = build(base=normal(4, seed=1))

        assert differences(initial, site) == DIFFERENT
        assert differences(initial, site, keep_local=("base",)) == []

    def test_skips_tensors_that_the_server_overwrites(self) -> None:
        initial, site = nn.Linear(2, 1), nn.Linear(2, 1)
        for model in (initial, site):
            model.register_buffer("alias", model.weight.detach(), persistent=False)
        site.bias.requires_grad_(False)

        assert differences(initial, site) == []

    def test_compares_a_parameter_that_the_state_dict_omits(self) -> None:
        initial, site = with_frozen(base=normal(4)), with_frozen(base=normal(4, seed=1))
        for model in (initial, site):
            model.register_state_dict_post_hook(lambda _, state, *__: state.__delitem__("base"))

        assert differences(initial, site) == DIFFERENT

    def test_sees_through_activation_checkpointing(self) -> None:
        from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

        initial = nn.Sequential(with_frozen(base=normal(4)), with_buffers(base=normal(4)))
        layers = [with_frozen(base=normal(4)), with_buffers(base=normal(4, seed=1))]
        site = nn.Sequential(*map(checkpoint_wrapper, layers))

        assert differences(initial, site) == ["'1.base' has different values"]


class TestInitialFile:
    def test_the_error_names_the_first_tensor_that_differs(self, tmp_path: Path) -> None:
        comlad.save_initial(with_frozen(z=normal(3), y=normal(3), x=normal(3)), tmp_path / "file")
        site = with_frozen(z=normal(3), y=-normal(3), x=-normal(3))
        guards = Guards(Communicator(), read_layout(tmp_path / "file"))

        with pytest.raises(ConfigError, match="'y' has different values"):
            guards.require_initial_model(ModelTensors(site, []), ExitStack())

    def test_a_file_of_version_0_4_keeps_its_layout_and_causes_no_alarm(
        self, tmp_path: Path
    ) -> None:
        metadata = {"comlad": json.dumps({"buffers": [], "frozen": 123})}
        save_file({"bias": np.ones(1, np.float32)}, tmp_path / "file", metadata)

        layout = read_layout(tmp_path / "file")

        assert json.loads(layout.to_json())["frozen"] == 123  # devices of version 0.4.0 read it
        assert unsent_differences(ModelTensors(with_frozen(base=normal(3)), []), layout) == {}

    def test_gives_a_device_of_version_0_4_nothing_to_compare(self, tmp_path: Path) -> None:
        comlad.save_initial(with_frozen(base=normal(3)), tmp_path / "file")

        assert json.loads(read_layout(tmp_path / "file").to_json())["frozen"] is None

    def test_needs_under_200_bytes_per_tensor(self) -> None:
        model = with_frozen(**{f"layer{seed}": normal(4096, seed=seed) for seed in range(50)})

        assert len(layout_of(model).unsent or "") < 50 * 200

    @pytest.mark.parametrize(
        "table",
        [
            [],
            {"base": 1},
            {"base": [[3], False, [["float32", None, {}]]]},
            {"base": [[3], False, [["float32", None, {"exact": [0, [0] * 8]}]]]},
            {"base": [[3], False, [["float32", None, {"exact": [1, [0] * 7]}]]]},
            {"base": [[3], False, [["float32", None, {"exact": ["1", [0] * 8]}]]]},
            {"base": [[3], False, [["float32", None, {"exact": [1, [10**400] * 8]}]]]},
        ],
    )
    def test_refuses_a_malformed_summary(self, table: object) -> None:
        model = with_frozen(base=normal(3))
        text = b64encode(zlib.compress(json.dumps(table).encode())).decode()

        with raises("unreadable"):
            unsent_differences(ModelTensors(model, []), replace(layout_of(model), unsent=text))


class TestFrozenCopyOfUnseededHead:
    @staticmethod
    def new_model(seed: int) -> dict[str, Any]:
        torch.manual_seed(seed)
        head = nn.Linear(2, 1)
        original = deepcopy(head).requires_grad_(False)
        return {"offset": np.zeros(1), "head": head, "original_module": original}

    @staticmethod
    def join(model: Any, initial: Any) -> None:
        guards = Guards(Communicator(), layout_of(initial))
        guards.require_initial_model(ModelTensors(model, []), ExitStack())

    def test_is_refused_only_if_it_is_called(self) -> None:
        model = self.new_model(seed=1)

        self.join(model, initial=self.new_model(seed=0))
        pickle.dumps(model)  # as by torch.save
        model["head"](torch.ones(2))

        with pytest.raises(ConfigError, match=r"'original_module\.weight' has different values"):
            model["original_module"](torch.ones(2))

    def test_is_refused_at_once_if_no_hook_could_see_its_use(self) -> None:
        initial, model = self.new_model(seed=0), self.new_model(seed=1)
        for each in (initial, model):
            each["original_module"] = nn.ParameterList(each["original_module"].parameters())

        with pytest.raises(ConfigError, match=r"'original_module\.0' has different values"):
            self.join(model, initial)

    def test_is_refused_at_once_if_it_equals_no_trainable_tensor(self) -> None:
        model = self.new_model(seed=1)
        model["head"].reset_parameters()

        with pytest.raises(ConfigError, match=r"'original_module\.weight' has different values"):
            self.join(model, initial=self.new_model(seed=0))

    def test_is_refused_at_once_unless_peft_has_made_it(self) -> None:
        initial, model = self.new_model(seed=0), self.new_model(seed=1)
        for each in (initial, model):
            each["reference"] = each.pop("original_module")

        with pytest.raises(ConfigError, match=r"'reference\.weight' has different values"):
            self.join(model, initial)
