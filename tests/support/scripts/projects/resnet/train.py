"""Train a ResNet with BatchNorm on Fashion-MNIST, with augmentation in DataLoader workers."""

import argparse
import gzip
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, Dataset, Subset

import comlad  # comlad

URL = "https://github.com/zalandoresearch/fashion-mnist/raw/master/data/fashion"
DEBIAN = Path("/usr/share/datasets/fashion-mnist")
ACCELERATOR = "cuda" if torch.cuda.is_available() else "cpu"


def read_idx(name, header_bytes):
    """Read a file from Debian's dataset-fashion-mnist, or download it to ./data."""
    path = (DEBIAN if DEBIAN.exists() else Path("data")) / name
    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        torch.hub.download_url_to_file(f"{URL}/{name}", path, progress=False)
    return torch.tensor(np.frombuffer(gzip.decompress(path.read_bytes()), np.uint8)[header_bytes:])


class FashionMNIST(Dataset):
    def __init__(self, split, size, augment=False):
        self.images = read_idx(f"{split}-images-idx3-ubyte.gz", 16).view(-1, 1, 28, 28)[:size]
        self.labels = read_idx(f"{split}-labels-idx1-ubyte.gz", 8).long()[:size]
        self.augment = augment

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        image = self.images[index] / 255
        if self.augment:  # a random crop and a horizontal flip
            top, left = torch.randint(5, (2,))
            image = F.pad(image, (2, 2, 2, 2))[:, top : top + 28, left : left + 28]
            image = image.flip(-1) if torch.rand(()) < 0.5 else image
        return image, self.labels[index]


def convolution(inputs, outputs, size=3, stride=1):
    layer = nn.Conv2d(inputs, outputs, size, stride, padding=size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


class Block(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.first = convolution(inputs, outputs, stride=2)
        self.second = convolution(outputs, outputs)
        self.shortcut = convolution(inputs, outputs, size=1, stride=2)

    def forward(self, x):
        return F.relu(self.second(F.relu(self.first(x))) + self.shortcut(x))


def build_model():
    body = [convolution(1, 16), nn.ReLU(), Block(16, 32), Block(32, 64), Block(64, 128)]
    return nn.Sequential(*body, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(128, 10))


def train_one_epoch(model, loader, optimizer):
    model.train()
    for images, labels in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(images.to(ACCELERATOR)), labels.to(ACCELERATOR)).backward()
        optimizer.step()


@torch.no_grad()
def evaluate(model, loader):
    model.eval()
    hits = sum((model(x.to(ACCELERATOR)).argmax(1).cpu() == y).sum().item() for x, y in loader)
    return {"accuracy": hits / len(loader.dataset)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=int, default=10_000, help="training images, up to 60000")
    samples = parser.parse_args().samples

    model = build_model().to(ACCELERATOR)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9, weight_decay=5e-4)
    train_set = FashionMNIST("train", samples, augment=True)
    test_loader = DataLoader(FashionMNIST("t10k", samples // 10), batch_size=250)

    def score(model):
        return evaluate(model, test_loader)

    with comlad.join(  # comlad
        model,
        evaluate=score,
        state={"optimizer": optimizer},
        accept_changes=["devices.count"],  # the optimizer stays valid if a site is added
    ) as run:  # comlad
        train_set = Subset(train_set, range(run.device, len(train_set), run.device_count))  # comlad
        loader = DataLoader(train_set, batch_size=32, shuffle=True, num_workers=2)
        for round in run:  # comlad
            train_one_epoch(model, loader, optimizer)
            round.send(samples=len(train_set))  # comlad


if __name__ == "__main__":
    main()
