"""Train a digit classifier with DP-SGD in Opacus."""

import os
import warnings

import torch
from opacus import PrivacyEngine
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

import comlad  # comlad

# Opacus's secure RNG needs torchcsprng, which cannot be installed; see secret_generator() instead.
warnings.filterwarnings("ignore", "Secure RNG turned off")
warnings.filterwarnings("ignore", "Full backward hook is firing")


def build_model():
    return nn.Linear(64, 10)


def secret_generator():
    """A generator that is seeded by the operating system, whatever else the script seeds.

    It is not cryptographically secure, and does not prevent floating-point attacks on the noise.
    """
    generator = torch.Generator()
    state = generator.get_state()
    # manual_seed() uses only 32 bits, so an attacker could try every seed. Instead, fill the 624
    # words of the Mersenne Twister, which follow a header of 24 bytes.
    words = bytearray(os.urandom(624 * 8))
    state[24 : 24 + len(words)] = torch.frombuffer(words, dtype=torch.uint8)
    return generator.set_state(state)


def main():
    model, engine = build_model(), PrivacyEngine()
    digits = load_digits()
    images, labels = torch.tensor(digits.data / 16).float(), torch.tensor(digits.target)
    train_set = list(zip(images[:1500], labels[:1500], strict=True))

    # The guarantee covers neither the sample count nor the metrics of the test set.
    def evaluate(model):
        predictions = model(images[1500:]).argmax(1)
        return {"accuracy": (predictions == labels[1500:]).float().mean()}

    # Join with the plain model. Opacus's wrapper shares its parameters, but renames them.
    with comlad.join(  # comlad
        model,
        evaluate=evaluate,
        # The spent budget survives restarts. The generators are seeded anew at each start.
        never_undo={"accountant": engine.accountant},
        accept_changes=["devices.count"],  # the budget stays spent if a site is added
    ) as run:  # comlad
        train_set = train_set[run.device :: run.device_count]  # comlad
        private_model, optimizer, loader = engine.make_private(
            module=model,
            optimizer=torch.optim.SGD(model.parameters(), lr=1.0),
            # The guarantee requires that both the batches and the noise are secret.
            data_loader=DataLoader(train_set, batch_size=50, generator=secret_generator()),
            noise_generator=secret_generator(),
            noise_multiplier=2.0,
            max_grad_norm=1.0,
        )
        for round in run:  # comlad
            for x, y in loader:
                optimizer.zero_grad()
                F.cross_entropy(private_model(x), y).backward()
                optimizer.step()
            round.send(samples=len(train_set))  # comlad
        run.report({"epsilon": engine.get_epsilon(delta=1e-5)})  # comlad


if __name__ == "__main__":
    main()
