"""Train a digit classifier with DP-SGD in Opacus."""

import warnings

import torch
from opacus import PrivacyEngine
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

import comlad  # comlad

# With sensitive data, use PrivacyEngine(secure_mode=True) instead of hiding this warning.
warnings.filterwarnings("ignore", "Secure RNG turned off")
warnings.filterwarnings("ignore", "Full backward hook is firing")


def build_model():
    return nn.Linear(64, 10)


def main():
    model, engine = build_model(), PrivacyEngine()
    digits = load_digits()
    images, labels = torch.tensor(digits.data / 16).float(), torch.tensor(digits.target)
    train_set = list(zip(images[:1500], labels[:1500], strict=True))

    # Join with the plain model. Opacus's wrapper shares its parameters, but renames them.
    with comlad.join(model) as run:  # comlad
        train_set = train_set[run.device :: run.device_count]  # comlad
        private_model, optimizer, loader = engine.make_private(
            module=model,
            optimizer=torch.optim.SGD(model.parameters(), lr=1.0),
            data_loader=DataLoader(train_set, batch_size=50),
            noise_multiplier=2.0,
            max_grad_norm=1.0,
        )
        for round in run:  # comlad
            for x, y in loader:
                optimizer.zero_grad()
                F.cross_entropy(private_model(x), y).backward()
                optimizer.step()
            round.send(samples=len(train_set))  # comlad
        # The guarantee covers neither the sample count nor the metrics of the test set.
        accuracy = (model(images[1500:]).argmax(1) == labels[1500:]).float().mean().item()
        run.report({"accuracy": accuracy, "epsilon": engine.get_epsilon(delta=1e-5)})  # comlad


if __name__ == "__main__":
    main()
