"""The names of a model's tensors do not depend on its wrappers for distributed training."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from comlad.errors import ConfigError
from comlad_device.script.model.tensors import ModelTensors

with suppress(ImportError):  # the tests are then skipped
    import torch
    import torch.distributed as dist
    from torch import nn
    from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy
    from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def _single_rank() -> Iterator[None]:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def network() -> Any:
    """It has a child that is really called "module"."""
    return nn.ModuleDict({"module": nn.Linear(2, 2), "critic": nn.Linear(2, 1)})


def test_ddp_and_compile_add_nothing_to_the_names() -> None:
    partly_wrapped = network()
    partly_wrapped["critic"] = DistributedDataParallel(partly_wrapped["critic"])
    models = [
        network(),
        DistributedDataParallel(network()),
        torch.compile(DistributedDataParallel(network()), backend="eager"),
        DistributedDataParallel(torch.compile(network(), backend="eager")),
        partly_wrapped,
    ]

    for model in models:
        tensors = ModelTensors(model, ["critic.*"])
        assert tensors.sent_names == [["module.weight"], ["module.bias"]]
        assert tensors.local == {"critic.weight", "critic.bias"}
        assert not tensors.buffers


def test_refuses_fsdp1() -> None:
    model = FullyShardedDataParallel(
        nn.Linear(2, 2), device_id=torch.device("cpu"), sharding_strategy=ShardingStrategy.NO_SHARD
    )

    with pytest.raises(ConfigError, match="use fully_shard"):
        ModelTensors(model, [])
