"""Train a shared feature extractor on digits. Each site has its own task, and a private head."""

import os
from collections import OrderedDict

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

import comlad  # comlad

# The class of each digit, by task: the digit, its parity, and small, medium or large.
TASKS = [[0, 1, 2, 3, 4, 5, 6, 7, 8, 9], [0, 1] * 5, [0, 0, 0, 1, 1, 1, 1, 2, 2, 2]]


def build_model(classes):
    body = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 64), nn.ReLU())
    return nn.Sequential(OrderedDict(body=body, head=nn.Linear(64, classes)))


def train_one_epoch(model, loader, optimizer):
    for images, labels in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(images), labels).backward()
        optimizer.step()


def main():
    task = torch.tensor(TASKS[int(os.environ["COMLAD_DEVICE"]) % len(TASKS)])  # comlad
    model = build_model(classes=int(task.max()) + 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=5e-3)
    digits = load_digits()
    images, labels = torch.tensor(digits.data / 16).float(), task[digits.target]
    train_set = list(zip(images[:1500], labels[:1500], strict=True))

    def evaluate(model):
        predictions = model(images[1500:]).argmax(1)
        return {"accuracy": (predictions == labels[1500:]).float().mean()}

    with comlad.join(  # comlad
        model,
        evaluate=evaluate,
        keep_local=["head.*"],
        state={"optimizer": optimizer},  # survives restarts, as the head does
        accept_changes=["devices.count"],  # both stay valid if a site is added
    ) as run:  # comlad
        train_set = train_set[run.device :: run.device_count]  # comlad
        loader = DataLoader(train_set, batch_size=16, shuffle=True)
        for round in run:  # comlad
            train_one_epoch(model, loader, optimizer)
            round.send(samples=len(train_set))  # comlad
        torch.save(model.state_dict(), run.directory / "model.pt")  # comlad


if __name__ == "__main__":
    main()
