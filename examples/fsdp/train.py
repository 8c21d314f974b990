"""Train a digit classifier whose weights are sharded across several ranks with FSDP2."""

import os

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import comlad  # comlad

# NCCL needs a separate GPU for each rank.
has_gpus = dist.is_nccl_available() and torch.cuda.device_count() >= int(os.environ["WORLD_SIZE"])
accelerator = "cuda" if has_gpus else "cpu"

images, labels = load_digits(return_X_y=True)
images, labels = torch.tensor(images / 16).float(), torch.tensor(labels)


def build_model():
    torch.manual_seed(0)
    blocks = [nn.Sequential(nn.Linear(64, 64), nn.ReLU()) for _ in range(2)]
    return nn.Sequential(*blocks, nn.Linear(64, 10))


@torch.no_grad()
def evaluate(model):
    """Each rank scores a part of the test set, and all ranks return the total."""
    part = slice(1500 + dist.get_rank(), None, dist.get_world_size())
    predictions = model(images[part].to(accelerator)).argmax(1)
    correct = (predictions == labels[part].to(accelerator)).sum()
    dist.all_reduce(correct)
    return {"accuracy": correct / len(labels[1500:])}


def main():
    if has_gpus:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if has_gpus else "gloo")
    mesh = init_device_mesh(accelerator, (dist.get_world_size(),))
    model = build_model().to(accelerator)
    for block in model[:-1]:
        fully_shard(block, mesh=mesh)
    fully_shard(model, mesh=mesh)
    # Create the optimizer before the first forward pass, which replaces the sharded parameters.
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

    with comlad.join(  # comlad
        model,
        evaluate=evaluate,
        state={"optimizer": optimizer},
        accept_changes=["devices.count"],  # the optimizer stays valid if a site is added
    ) as run:  # comlad
        own = slice(run.device, 1500, run.device_count)  # comlad
        dataset = TensorDataset(images[own], labels[own])
        sampler = DistributedSampler(dataset)
        loader = DataLoader(dataset, batch_size=25, sampler=sampler)
        for round in run:  # comlad
            sampler.set_epoch(round.number)  # comlad
            for batch, targets in loader:
                optimizer.zero_grad()
                outputs = model(batch.to(accelerator))
                nn.functional.cross_entropy(outputs, targets.to(accelerator)).backward()
                optimizer.step()
            round.send(samples=len(dataset))  # comlad
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
