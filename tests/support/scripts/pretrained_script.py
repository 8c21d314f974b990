"""Fine-tune a pretrained model with tied weights. Device 0 crashes once, in the third round."""

import os
from pathlib import Path

import torch
from torch import nn

import comlad

TOKENS = 12
CRASH_ROUND = 2


class TiedModel(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(TOKENS, 4)
        self.head = nn.Linear(4, TOKENS)
        self.head.weight = self.embedding.weight

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(self.embedding(tokens))
        return logits


def train_step(model: TiedModel, device: int) -> None:
    """Take one SGD step on the task of a device, which is to add its ID to each token."""
    tokens = torch.arange(TOKENS)
    model.zero_grad()
    nn.functional.cross_entropy(model(tokens), (tokens + device) % TOKENS).backward()
    torch.optim.SGD(model.parameters(), lr=0.5).step()


def main() -> None:
    model = TiedModel()
    model.load_state_dict(torch.load("pretrained.pt"))
    with Path("logs/train.log").open("a") as log:  # this file already exists in the project
        log.write("started\n")

    with comlad.join(model) as run:
        checkpoint = run.directory / "checkpoint.pt"
        crashed = run.directory / "crashed"
        for round in run:
            if run.device == 0 and round.number == CRASH_ROUND and not crashed.exists():
                crashed.write_text(f"after round {torch.load(checkpoint)['round']}")
                os._exit(1)
            train_step(model, run.device)
            torch.save({"device": run.device, "round": round.number}, checkpoint)
            round.send(samples=TOKENS)
    torch.save(model.state_dict(), run.directory / "last.pt")


if __name__ == "__main__":
    main()
