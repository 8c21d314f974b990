"""Train on handwritten digits, of which each site has only four."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import comlad  # comlad

torch.manual_seed(0)
images, labels = load_digits(return_X_y=True)
images, labels = torch.tensor(images / 16).float(), torch.tensor(labels)
training, validation, test = torch.randperm(len(labels)).split([1200, 200, 397])
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def evaluate(model):
    predictions = model(images[test]).argmax(1)
    return {"accuracy": (predictions == labels[test]).float().mean()}


def samples_of(site):
    """Device 0 has the digits 0 to 3, device 1 has 2 to 5, and so on. No sample is shared."""
    owners = (labels[training] // 2 - training % 2) % 5
    own = training[owners == site]
    return TensorDataset(images[own], labels[own])


if __name__ == "__main__":
    with comlad.join(model, evaluate=evaluate) as run:  # comlad
        loader = DataLoader(samples_of(run.device), batch_size=20, shuffle=True)  # comlad
        for round in run:  # comlad
            torch.manual_seed(round.seed)  # comlad
            for batch, targets in loader:
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(batch), targets).backward()
                optimizer.step()
            round.send(samples=len(loader.dataset))  # comlad
