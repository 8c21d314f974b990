"""The behavior of PyTorch's private names. A failure here means that PyTorch has changed."""

import inspect
import sys
import warnings
from collections.abc import Callable, Iterator
from datetime import timedelta
from importlib import import_module
from typing import Any

import pytest
from support.paths import ROOT

from comlad.arrays import torch_internals
from comlad.errors import ConfigError

pytestmark = pytest.mark.torch


@pytest.fixture
def torch() -> Any:
    return import_module("torch")


@pytest.fixture
def store(torch: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo" if sys.platform == "linux" else "lo0")
    return torch.distributed.HashStore()


@pytest.fixture
def default_group(torch: Any, store: Any) -> Iterator[None]:
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    yield
    torch.distributed.destroy_process_group()


def test_in_place_changes_counts_a_write_of_the_same_values(torch: Any) -> None:
    tensor = torch.zeros(2)
    before = torch_internals.in_place_changes(tensor)

    tensor.add(1)
    assert torch_internals.in_place_changes(tensor) == before
    tensor.add_(0)
    assert torch_internals.in_place_changes(tensor) > before


@pytest.mark.long
def test_inner_tensors_are_those_of_a_sharded_tensor(torch: Any, default_group: None) -> None:
    sharding = pytest.importorskip("torch.distributed.tensor")
    values = torch.arange(3.0)
    sharded = sharding.DTensor.from_local(values, sharding.DeviceMesh("cpu", [0]))

    (inner,) = filter(torch.is_tensor, torch_internals.inner_tensors(sharded) or ())

    assert inner.data_ptr() == values.data_ptr()
    assert torch_internals.inner_tensors(values) is None


def test_storage_contents_are_a_view_of_the_bytes(torch: Any) -> None:
    tensor = torch.tensor([1, 2], dtype=torch.int16)
    _, (storage, *_) = tensor.__reduce_ex__(5)

    data, dtype = torch_internals.storage_contents(storage)

    assert (data.data_ptr(), len(data), dtype) == (tensor.data_ptr(), 4, torch.int16)


def test_storage_of_bytes_rebuilds_a_tensor(torch: Any) -> None:
    tensor = torch.tensor([1, 2], dtype=torch.int16)
    rebuild, (_, *layout) = tensor.__reduce_ex__(5)

    storage = torch_internals.storage_of(tensor.view(torch.uint8).clone(), torch.int16)

    assert rebuild(storage, *layout).equal(tensor)


def test_tree_leaves_are_in_order() -> None:
    assert torch_internals.tree_leaves({"a": (1, [2]), "b": 3}) == [1, 2, 3]


def test_tree_map_combines_several_trees() -> None:
    assert torch_internals.tree_map(max, {"a": (1, 5)}, {"a": (2, 4)}) == {"a": (2, 5)}


def test_is_batch_norm_for_every_kind(torch: Any) -> None:
    nn = torch.nn

    for kind in (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm):
        assert torch_internals.is_batch_norm(kind(2))
    for kind in (nn.InstanceNorm1d, nn.LayerNorm):
        assert not torch_internals.is_batch_norm(kind(2))


def test_scripted_class_name_is_that_of_the_source(torch: Any) -> None:
    with warnings.catch_warnings(action="ignore"):  # TorchScript is deprecated, and private
        scripted = torch.jit._script.script(torch.nn.Dropout())

    assert torch_internals.scripted_class_name(scripted) == "Dropout"
    assert torch_internals.scripted_class_name(torch.nn.Dropout()) == ""


@pytest.mark.long
def test_unwrapped_name_is_that_of_the_plain_model(torch: Any) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(1, 1))
    compiled = torch.compile(model, backend="eager")

    names = map(torch_internals.unwrapped_name, compiled.state_dict())

    assert list(names) == list(model.state_dict())


@pytest.mark.long
def test_without_broadcasts_synchronizes_once_and_only_on_entry(
    torch: Any, default_group: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrapper = torch.nn.parallel.DistributedDataParallel(torch.nn.BatchNorm1d(1))
    synchronize = wrapper._sync_buffers
    broadcasts = []
    monkeypatch.setattr(wrapper, "_sync_buffers", lambda: broadcasts.append(synchronize()))

    with torch_internals.without_broadcasts(wrapper), torch.no_grad():
        assert len(broadcasts) == 1
        wrapper(torch.ones(2, 1))
        assert len(broadcasts) == 1

    wrapper(torch.ones(2, 1))
    assert len(broadcasts) == 2


def test_default_group_store_is_shared(default_group: None) -> None:
    torch_internals.default_group_store().set("key", "value")

    assert torch_internals.default_group_store().get("key") == b"value"


@pytest.mark.parametrize("value", [True, False])
def test_launcher_has_store_if_pytorch_thinks_so(
    value: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", str(value))
    rendezvous = import_module("torch.distributed.rendezvous")

    assert rendezvous._torchelastic_use_agent_store() is value
    assert torch_internals.launcher_has_store() is value


def test_gloo_group_needs_no_default_group(torch: Any, store: Any) -> None:
    group = torch_internals.gloo_group(store, 0, 1, timedelta(minutes=5))
    gathered = torch.zeros(2)

    group.allgather([[gathered]], [torch.ones(2)]).wait()

    assert gathered.tolist() == [1, 1]
    assert not torch.distributed.is_initialized()


@pytest.mark.filterwarnings("ignore:.*(deprecated|not supported)")
def test_copy_module_gives_a_scripted_module_its_own_gradients(torch: Any) -> None:
    module = torch.jit._script.script(torch.nn.Linear(2, 1))
    copy = torch_internals.copy_module(module)

    copy(torch.ones(2)).backward()

    assert copy.weight.grad.tolist() == [[1, 1]]  # the gradient of w·x + b is x
    assert module.weight.grad is None


def test_every_function_has_a_test() -> None:
    for name, function in inspect.getmembers(torch_internals, inspect.isfunction):
        if function.__module__ == torch_internals.__name__ and not name.startswith("_"):
            assert any(test.startswith(f"test_{name}_") for test in globals()), name


@pytest.mark.parametrize(
    "use",
    [
        torch_internals.in_place_changes,
        lambda wrapper: torch_internals.without_broadcasts(wrapper).__enter__(),
    ],
)
def test_refuses_an_object_without_the_attribute(use: Callable[[Any], object]) -> None:
    with pytest.raises(ConfigError) as caught:
        use(object())

    assert caught.value.code == "unavailable"


def test_names_the_missing_class_and_both_versions(
    torch: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(torch.nn.modules.batchnorm, "_BatchNorm")
    monkeypatch.setattr(torch, "__version__", "9.0")

    with pytest.raises(ConfigError, match=r"_BatchNorm.* 9\.0 .*torch==\d"):
        torch_internals.is_batch_norm(None)


def test_recommends_the_version_that_the_tests_install() -> None:
    project = ROOT / "pyproject.toml"

    assert f'"torch=={torch_internals.TESTED_VERSION}"' in project.read_text("utf-8")
