"""One trusted machine: a bare PyTorch loop with its own optimizer, batch, rate and width."""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import torch
from task import TUNING_SEED, Muon, Network, long_text, test_text, training_text, tuning_text

from comlad.algorithms.optimizers import LocalAdamW, LocalStep
from comlad.arrays.named_tensors import NamedTensors

OPTIMIZERS = {"muon": Muon, "adamw": LocalAdamW}


class Baseline(NamedTuple):
    """The settings of a run. `batch` counts samples of 64 characters."""

    steps: int
    width: int = 192
    batch: int = 32
    rate: float = 0.025
    weight_decay: float = 0.05
    normalized: bool = False
    optimizer: str = "muon"

    @property
    def step_name(self) -> str:
        """The settings that determine the cost of a step."""
        network = "normalized" if self.normalized else "plain"
        return f"{self.optimizer}, {network}, width {self.width}, batch {self.batch}"

    @property
    def name(self) -> str:
        return f"{self.step_name}, rate {self.rate}, {self.steps} steps"

    def final_loss(self, seed: int) -> float:
        *_, network = self.train(seed)
        text, _ = tuning_text() if seed == TUNING_SEED else test_text()
        with torch.no_grad():
            return float(_loss(network, torch.tensor(text)))

    def train(self, seed: int) -> Iterator[torch.nn.Module]:
        """Yield the network after each step. Unlike a device, the loop never repeats a sample."""
        torch.manual_seed(seed)
        network = Network(self.width, self.normalized)
        parameters = dict(network.named_parameters())
        tensors = NamedTensors.of({name: tensor.shape for name, tensor in parameters.items()})
        # The parameters become views of one vector, which the optimizer updates in place.
        model = torch.nn.utils.parameters_to_vector(parameters.values()).detach()
        torch.nn.utils.vector_to_parameters(model, parameters.values())

        optimizer = OPTIMIZERS[self.optimizer](
            learning_rate=self.rate,
            weight_decay=self.weight_decay,
            beta2=0.99,
            warmup=30,
            clip=1.0,
            linear_decay=self.steps,
        )
        moments = [np.zeros(tensors.size, np.float32) for _ in optimizer.moment_names]
        pieces, _ = training_text()
        if self.steps * self.batch > len(pieces):
            pieces, _ = long_text()
        text = torch.from_numpy(pieces)
        batches = torch.randperm(len(text)).split(self.batch)

        for done in range(self.steps):
            loss = _loss(network, text[batches[done]])
            parts = torch.autograd.grad(loss, list(parameters.values()))
            gradient = torch.cat([part.flatten() for part in parts]).numpy()
            rate = optimizer.rate(done, position=done, steps_per_round=1)
            optimizer.step(LocalStep(model.numpy(), gradient, moments, done, rate, tensors))
            yield network


# Every time budget needs its own run, because the rate decays to zero.
BASELINES = (
    Baseline(40, width=128, batch=8, rate=0.04, normalized=True),
    Baseline(120, width=128, batch=16, rate=0.04, normalized=True),
    Baseline(300, width=128, batch=16, rate=0.04),
    Baseline(270, rate=0.04),
    Baseline(540, rate=0.03),
    Baseline(1080, rate=0.03),
    Baseline(620, width=256, batch=64, rate=0.03),
    Baseline(900, width=256, batch=64, rate=0.03),
)
# These got only the first seed. They bracket the losses of the cluster's long runs.
LONG_BASELINES = (
    Baseline(1900, width=384, batch=128, rate=0.025),
    Baseline(2600, width=512, batch=128, rate=0.02),
)


def _loss(network: torch.nn.Module, characters: torch.Tensor) -> torch.Tensor:
    ids = characters.long()
    logits = network(ids[:, :-1])
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), ids[:, 1:].flatten())
