"""Count the models that comlad copies between the host and a GPU.

This command uses a real GPU if there is one, and otherwise the stand-in of the tests:

    PYTHONPATH=tests python -m support.gpus cuda python -m benchmarks.gpu_copies

The exit status is 1 if a count is more than 10% above its minimum.
"""

import sys
from typing import Any

import torch
from support.gpus.copies import counting_copies
from support.gpus.servers import script_server
from torch import nn

import comlad

_BATCH = 8
_TOLERANCE = 1.1  # batches and checksums are copied too


def network() -> Any:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 10))


def in_models(byte_count: float) -> float:
    return byte_count / int(sum(parameter.nbytes for parameter in network().parameters()))


def copies_per_local_step(micro_batches: int) -> float:
    """The models that the problem `torch` copies in both directions."""
    problem = {"kind": "torch", "model": network, "data": "digits", "device": "cuda"}
    tables = {
        "rounds": 1,
        "preset": "fedavg",
        "devices": {"count": 1},
        "problem": problem | {"micro_batch": _BATCH // micro_batches},
        "sampling": {"batch_size": _BATCH},
        "local": {"optimizer": {"kind": "adamw", "learning_rate": 1e-3}},
        "evaluation": {"samples": _BATCH},
    }

    def copied_bytes(steps: int) -> int:
        with counting_copies() as copies:
            comlad.run(tables, {"local.steps": steps}, progress=False)
        return copies.uploaded + copies.downloaded

    # The difference excludes the setup and the evaluations.
    return in_models((copied_bytes(steps=6) - copied_bytes(steps=2)) / 4)


def downloads_per_script_round(gpu: str) -> float:
    """The models that leave the GPU in a round with one report, in a script without `evaluate=`."""
    model = network().to(gpu)
    images = torch.ones(_BATCH, 64, device=gpu)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    totals = []

    with script_server(model) as options, counting_copies() as copies:
        with comlad.join(model, **options) as run:
            for round in run:
                totals.append(copies.downloaded)
                optimizer.zero_grad()
                loss = model(images).square().mean()
                loss.backward()
                optimizer.step()
                round.report({"local/loss": loss.item()})
                round.send(samples=_BATCH)
    return in_models(totals[-1] - totals[-2])


def main() -> int:
    has_cuda = torch.cuda.is_available()
    if not has_cuda and not torch.backends.mps.is_available():
        sys.exit(f"PyTorch finds no GPU.\n\n{__doc__}")

    downloads = downloads_per_script_round("cuda" if has_cuda else "mps")
    rows = [("from the GPU per round of a script with one report", downloads, 1)]
    if has_cuda:  # built-in problems do not use MPS
        rows.append(("per built-in step", copies_per_local_step(1), 2))
        rows.append(("per built-in step with eight micro-batches", copies_per_local_step(8), 2))

    for description, count, minimum in rows:
        print(f"models copied {description}: {count:.2f} (minimum: {minimum})")
    return int(any(count > _TOLERANCE * minimum for _, count, minimum in rows))


if __name__ == "__main__":
    sys.exit(main())
