"""A user's script for a site of several ranks, and the same training in one process.

Usage: torchrun rank_script.py WRAPPER [ROUND]. WRAPPER is "ddp" or "fsdp". The ranks block after
training in ROUND. Each rank saves its final model as final-DEVICE-RANK.pt.
"""

import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import comlad

KEEP_LOCAL = ["head.*"]


class Network(nn.Module):  # type: ignore[misc]
    """Has uneven and empty shards, a frozen bias, tied weights, buffers and a local head."""

    input_mean: torch.Tensor
    steps: torch.Tensor
    table: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(8, 7)
        self.first.bias.requires_grad_(False)
        self.second = nn.Linear(7, 7)
        self.third = nn.Linear(7, 7)
        self.third.weight = self.second.weight
        self.head = nn.Linear(7, 1)
        self.register_buffer("input_mean", torch.zeros(8))
        self.register_buffer("steps", torch.tensor(0))
        self.register_buffer("table", torch.arange(4.0), persistent=False)

    def forward(self, features: torch.Tensor) -> Any:
        if self.training:
            self.input_mean.lerp_(features.mean(0), 0.5)
            self.steps += 1
        hidden = self.second(self.first(features).tanh()).tanh()
        return self.head(self.third(hidden).tanh())[:, 0].clone()


def wrap(network: Network, wrapper: str) -> Any:
    if wrapper == "ddp":
        return nn.parallel.DistributedDataParallel(network)
    if wrapper == "fsdp":
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    else:
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    fully_shard(network.first, mesh=mesh)
    return fully_shard(network, mesh=mesh)


def new_optimizer(model: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def data_of(device: int) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(device)
    features = torch.randn(24 + 12 * device, 8, generator=generator) + device
    return features, features[:, 0] - features[:, 1]


def train(model: Any, optimizer: Any, device: int, steps: int = 3) -> None:
    """Train on this rank's part of the site's data."""
    features, labels = data_of(device)
    own = slice(dist.get_rank(), None, dist.get_world_size())
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(features[own]), labels[own]).backward()
        optimizer.step()


def evaluate(model: Any) -> dict[str, float]:
    features, labels = data_of(0)
    with torch.no_grad():
        return {"mse": nn.functional.mse_loss(model(features), labels).item()}


def whole_tensors(network: Network) -> dict[str, torch.Tensor]:
    tensors = network.state_dict().items()
    return {name: t.full_tensor() if isinstance(t, DTensor) else t.clone() for name, t in tensors}


def fedavg_by_hand(count: int, rounds: int, ranks: int = 2) -> list[Network]:
    """The final model of each site, trained without torch.distributed and without comlad."""
    networks = [Network() for _ in range(count)]
    optimizers = [new_optimizer(network) for network in networks]
    sizes = [len(data_of(device)[1]) for device in range(count)]
    for _ in range(rounds):
        for device, network in enumerate(networks):
            features, labels = data_of(device)
            for _ in range(3):
                optimizers[device].zero_grad()
                nn.functional.mse_loss(network.eval()(features), labels).backward()
                optimizers[device].step()
                network.train()(features[::ranks])  # a site sends the buffers of rank 0

        states = [network.state_dict() for network in networks]
        average = {}
        for name in states[0].keys() - {"head.weight", "head.bias"}:
            total = sum(size * state[name] for size, state in zip(sizes, states, strict=True))
            average[name] = total / sum(sizes)
        for network in networks:
            network.load_state_dict(average, strict=False)
    return networks


def main(wrapper: str, blocking_round: str = "") -> None:
    dist.init_process_group("gloo")
    network = Network()
    model = wrap(network, wrapper)
    optimizer = new_optimizer(model)

    state = {"optimizer": optimizer}
    with comlad.join(model, evaluate=evaluate, keep_local=KEEP_LOCAL, state=state) as run:
        for round in run:
            train(model, optimizer, run.device, steps=run.config["steps"])
            if str(round.number) == blocking_round:
                Path(f"blocked-{run.device}-{dist.get_rank()}").write_text(str(os.getpid()))
                time.sleep(1000)
            round.send(samples=len(data_of(run.device)[1]))

    torch.save(whole_tensors(network), f"final-{run.device}-{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
