"""Train a digit classifier with Lightning."""

import logging
import warnings

import lightning as L
import torch
from lightning.pytorch.utilities.warnings import PossibleUserWarning
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

import comlad  # comlad

logging.getLogger("lightning.pytorch").setLevel(logging.WARNING)
warnings.filterwarnings("ignore", category=PossibleUserWarning)  # the data needs no workers
warnings.filterwarnings("ignore", ".*LeafSpec")  # Lightning 2.6 with PyTorch 2.13


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(64, 128), nn.ReLU(), nn.Dropout(0.1), nn.Linear(128, 10)
        )

    def training_step(self, batch):
        images, labels = batch
        return F.cross_entropy(self.layers(images), labels)

    def validation_step(self, batch):
        images, labels = batch
        self.log("accuracy", (self.layers(images).argmax(1) == labels).float().mean())

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


def make_trainer():
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    return L.Trainer(max_epochs=1, devices=1, enable_checkpointing=False, **quiet)


def main():
    torch.manual_seed(0)
    model = Classifier()
    images, labels = load_digits(return_X_y=True)
    samples = list(zip(torch.tensor(images / 16).float(), labels, strict=True))
    train_set, test_loader = samples[:1500], DataLoader(samples[1500:], batch_size=100)

    def evaluate(model):
        return make_trainer().validate(model, test_loader, verbose=False)[0]

    with comlad.join(model, evaluate=evaluate) as run:  # comlad
        train_set = train_set[run.device :: run.device_count]  # comlad
        loader = DataLoader(train_set, batch_size=16, shuffle=True)
        for round in run:  # comlad
            torch.manual_seed(round.seed)  # comlad
            # A Trainer that has reached max_epochs returns from fit() without training.
            make_trainer().fit(model, loader)
            round.send(samples=len(train_set))  # comlad


if __name__ == "__main__":
    main()
