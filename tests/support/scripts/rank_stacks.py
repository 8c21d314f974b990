"""Sites that train with Lightning, accelerate or the Hugging Face Trainer on several ranks.

Usage: torchrun rank_stacks.py STACK. Each stack takes `STEPS` full-batch SGD steps per round.
"""

import os
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

import comlad

STEPS = 3
LEARNING_RATE = 0.1
RANKS = int(os.environ.get("WORLD_SIZE", "1"))

Samples = list[dict[str, torch.Tensor]]
Train = Callable[[Samples], None]


class Regression(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(8, 7), nn.Tanh(), nn.Linear(7, 1))

    def forward(self, features: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": nn.functional.mse_loss(self.layers(features)[:, 0], labels)}


def samples_of(device: int) -> Samples:
    generator = torch.Generator().manual_seed(device)
    rows = torch.randn(24 + 12 * device, 8, generator=generator) + device
    return [{"features": row, "labels": row[0] - row[1]} for row in rows]


def loader_of(samples: Any) -> Any:
    return DataLoader(samples, batch_size=len(samples) // RANKS)


def with_plain_loop() -> tuple[Any, Train]:
    model = Regression()
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)

    def train(samples: Samples) -> None:
        for _ in range(STEPS):
            optimizer.zero_grad()
            model(**torch.utils.data.default_collate(samples))["loss"].backward()
            optimizer.step()

    return model, train


def with_lightning() -> tuple[Any, Train]:
    """Lightning initializes the process group in its first `fit`, after comlad.join."""
    import lightning

    class Module(Regression, lightning.LightningModule):  # type: ignore[misc]
        def training_step(self, batch: Any) -> Any:
            return self(**batch)["loss"]

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), LEARNING_RATE)

    model = Module()

    def train(samples: Samples) -> None:
        quiet: Any = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        trainer = lightning.Trainer(
            accelerator="cpu", devices=2, strategy="ddp", max_epochs=STEPS, **quiet
        )
        trainer.fit(model, loader_of(samples))

    return model, train


def with_accelerate() -> tuple[Any, Train]:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    plain = Regression()
    model, optimizer = accelerator.prepare(
        plain, torch.optim.SGD(plain.parameters(), LEARNING_RATE)
    )

    def train(samples: Samples) -> None:
        loader = accelerator.prepare(loader_of(samples))
        for _ in range(STEPS):
            for batch in loader:
                optimizer.zero_grad()
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()

    return model, train


def with_trainer() -> tuple[Any, Train]:
    """`TrainingArguments` initializes the process group, after comlad.join."""
    from transformers import Trainer, TrainingArguments

    model = Regression()

    def train(samples: Samples) -> None:
        arguments = TrainingArguments(
            use_cpu=True,
            num_train_epochs=STEPS,
            per_device_train_batch_size=len(samples) // RANKS,
            optim="sgd",
            learning_rate=LEARNING_RATE,
            lr_scheduler_type="constant",
            max_grad_norm=0,
            save_strategy="no",
            disable_tqdm=True,
        )
        Trainer(model, arguments, train_dataset=samples).train()

    return model, train


STACKS = {"lightning": with_lightning, "accelerate": with_accelerate, "trainer": with_trainer}


def fedavg_by_hand(count: int, rounds: int) -> dict[str, torch.Tensor]:
    model, train = with_plain_loop()
    datasets = [samples_of(device) for device in range(count)]
    total = sum(len(samples) for samples in datasets)
    weights = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    for _ in range(rounds):
        average = {name: torch.zeros_like(tensor) for name, tensor in weights.items()}
        for samples in datasets:
            model.load_state_dict(weights)
            train(samples)
            for name, tensor in model.state_dict().items():
                average[name] += tensor * len(samples) / total
        weights = average
    return weights


def main(stack: str) -> None:
    model, train = STACKS.get(stack, with_plain_loop)()
    with comlad.join(model) as run:
        samples = samples_of(run.device)
        for round in run:
            train(samples)
            round.send(samples=len(samples))


if __name__ == "__main__":
    main(sys.argv[1])
