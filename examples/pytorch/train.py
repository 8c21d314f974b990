"""Train a small network on handwritten digits with a plain PyTorch loop."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import comlad  # comlad

if torch.cuda.is_available():
    accelerator = "cuda"
elif torch.backends.mps.is_available():
    accelerator = "mps"
else:
    accelerator = "cpu"

torch.manual_seed(0)
images, labels = load_digits(return_X_y=True)
images, labels = torch.tensor(images / 16).float(), torch.tensor(labels)
model = nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 10))
model.to(accelerator)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def evaluate(model):
    predictions = model(images[1500:].to(accelerator)).argmax(1).cpu()
    return {"accuracy": (predictions == labels[1500:]).float().mean()}


if __name__ == "__main__":
    with comlad.join(model, evaluate=evaluate) as run:  # comlad
        own = slice(run.device, 1500, run.device_count)  # comlad
        dataset = TensorDataset(images[own], labels[own])
        sampler = RandomSampler(dataset, num_samples=10 * 30)  # ten steps per round
        loader = DataLoader(dataset, batch_size=30, sampler=sampler)
        # Each iteration starts with the global weights in the model.
        for round in run:  # comlad
            torch.manual_seed(round.seed)  # comlad
            for batch, targets in loader:
                optimizer.zero_grad()
                outputs = model(batch.to(accelerator))
                nn.functional.cross_entropy(outputs, targets.to(accelerator)).backward()
                optimizer.step()
            round.send(samples=len(loader.dataset))  # comlad
        # The model now holds the final weights.
