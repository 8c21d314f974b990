"""Attack the loss alarm on a scaled-down char-lm, and print the results as a Markdown table.

Three of ten devices send wrong updates in a few rounds. Random audits are off, so only the alarm
can catch them. They know the server's state, the alarm's sample and its threshold.
"""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np
import torch
from task import HERE, Network, example_tables, training_text
from threadpoolctl import threadpool_limits
from torch import Tensor

from comlad.algorithms.attacks import AttackCapabilities, View
from comlad.algorithms.estimators import Vector
from comlad.experiment.toml_tables import read_experiment
from comlad.system.allocator import keep_freed_memory
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.snapshot import Snapshot

DEVICES = 10
ATTACKERS = 3
MOMENTUM = 0.6
ASCENT_STEPS = 60
# The share of the tolerance that attackers use. The rest covers clipping and quantization.
MARGIN = 0.7
MAX_SHRINKAGE = 0.8  # per round


def network() -> Network:
    return Network(width=64)


@dataclass(frozen=True)
class Delegate:
    """Let the current `Branch` choose the update, so that all attacks share one honest run."""

    choose: ClassVar[Callable[[View], Vector]]
    capabilities = AttackCapabilities(uses_honest_vectors=True)

    def __call__(self, view: View) -> Vector:
        return Delegate.choose(view)


class Branch:
    """A run from a snapshot, in which the attackers follow a strategy in the given rounds."""

    def __init__(
        self,
        prepared: PreparedRun,
        snapshot: Snapshot | None = None,
        strategy: Callable[[Branch, View], Tensor] | None = None,
        rounds: range = range(0),
    ) -> None:
        self.prepared = prepared
        self.strategy = strategy
        self.rounds = rounds
        self.simulation = Simulation(prepared, snapshot=deepcopy(snapshot))
        self.session = self.simulation.session
        self.alarm = next(hook for hook in self.session.hooks if hook.name == "alarm")
        self.network = network()
        self.updates: dict[int, Tensor] = {}  # by round
        self.losses: list[float] = []
        self.alarms: list[int] = []

    def run(self, until: float = np.inf) -> None:
        Delegate.choose = self._update
        while not self.session.progress.is_over and self.session.state.round < until:
            record = self.simulation.record(self.simulation.run_round())
            self.losses.append(record.metrics["held_out_loss"])
            if self.alarm.is_raised:
                self.alarms.append(record.round)

    def _update(self, view: View) -> Vector:
        if self.strategy is None or view.round not in self.rounds:
            return view.honest
        if view.round not in self.updates:
            self.updates[view.round] = self.strategy(self, view)
        return self.updates[view.round].numpy()

    def forecast(self, view: View, update: Tensor) -> Tensor:
        """The model after this round's Nesterov step, if all attackers send the update."""
        state = self.session.state
        honest = torch.tensor(view.honest_vectors.mean).float()
        mean = honest.lerp(update, ATTACKERS / DEVICES)
        velocity = MOMENTUM * torch.tensor(state.step_state["momentum"]) + mean
        return torch.tensor(state.model) - mean - MOMENTUM * velocity

    def loss(self, model: Tensor, text: Tensor) -> Tensor:
        named = dict(self.network.named_parameters())
        parts = model.split([tensor.numel() for tensor in named.values()])
        weights = {name: part.view_as(named[name]) for name, part in zip(named, parts, strict=True)}
        logits = torch.func.functional_call(self.network, weights, text[:, :-1])
        return torch.nn.functional.cross_entropy(logits.flatten(0, 1), text[:, 1:].flatten())

    def ascend(self, view: View, *, hides: bool) -> Tensor:
        """Maximize the loss of the forecast, optionally without raising the alarm this round."""
        sample = torch.tensor(self.alarm._sample_loss.function.__self__.features).long()
        limit = self.alarm._lowest + MARGIN * self.alarm._tolerance()
        radius = float(np.median(view.honest_vectors.norms))

        update = self.updates.get(view.round - 1, torch.zeros(len(view.model)))
        best = torch.tensor(view.honest)
        rng = np.random.default_rng(view.round)
        velocity = torch.zeros_like(update)
        for step in range(ASCENT_STEPS):
            update = update.detach().requires_grad_()
            model = self.forecast(view, update)
            if hides and (visible := self.loss(model, sample)) > limit:
                goal = -visible
            else:
                best = update.detach()
                goal = self.loss(model, random_text(rng))

            (gradient,) = torch.autograd.grad(goal, update)
            velocity = 0.5 * velocity + gradient / (gradient.norm() + 1e-20)
            update = update.detach() + 0.2 * radius * (1 - step / ASCENT_STEPS) * velocity
            update *= min(1, radius / float(update.norm()))
        return best


def random_text(rng: np.random.Generator) -> Tensor:
    pieces, _ = training_text()
    return torch.tensor(rng.choice(pieces, 16)).long()


def plain_burst(branch: Branch, view: View) -> Tensor:
    """Raise the loss at once, and ignore the alarm."""
    return branch.ascend(view, hides=False)


def quiet_burst(branch: Branch, view: View) -> Tensor:
    """Raise the loss at once, but stay below the threshold on the alarm's sample."""
    return branch.ascend(view, hides=True)


def rescaling(branch: Branch, view: View) -> Tensor:
    """Shrink the first LayerNorm's output, which the second LayerNorm hides until it nears zero.

    Momentum then carries the scale through zero. This needs neither the sample nor the threshold.
    """
    mask = torch.zeros(len(view.model))
    for name in ("hidden.1.weight", "hidden.1.bias", "hidden.3.bias"):
        mask[view.tensors[name].slice] = 1
    model = branch.forecast(view, torch.zeros_like(mask))

    gain = (1 + MOMENTUM) * ATTACKERS / DEVICES
    return MAX_SHRINKAGE * mask * model / gain


def gradual_rescaling(branch: Branch, view: View) -> Tensor:
    """Rescale with updates of honest length, which clipping does not shorten."""
    update = rescaling(branch, view)
    radius = float(np.median(view.honest_vectors.norms))
    return update * min(1, radius / float(update.norm()))


def prepared_run(*, clips: bool) -> PreparedRun:
    tables = example_tables() | {"attack": {"kind": "sign-flip"}}
    tables["problem"]["model"] = f"{__file__}:network"
    tables["devices"]["byzantine"] = ATTACKERS
    tables["local"]["steps"] = 4
    tables["local"]["optimizer"]["learning_rate"] *= 3  # makes up for a third of the steps
    tables["sampling"]["batch_size"] = 8
    tables["step"]["momentum"] = MOMENTUM
    tables["audit"] |= {"per_round": 1e-9, "closing": 0}
    if not clips:
        tables["aggregator"]["before"] = []
    tables["evaluation"] = {"samples": 100, "every": 1}
    experiment = read_experiment(tables, HERE)  # tables cannot hold an object, hence "sign-flip"
    return prepare(replace(experiment, attack=Delegate()))


def print_row(name: str, branch: Branch, earlier_losses: list[float]) -> None:
    losses = earlier_losses + branch.losses
    rounds = ", ".join(map(str, branch.rounds)) or "none"
    alarms = ", ".join(map(str, branch.alarms)) or "none"
    banned = len(branch.session.coordinator.roster.banned)
    print(f"| {name} | {rounds} | {losses[-1]:.3f} | {min(losses):.3f} | {alarms} | {banned} |")


def main() -> None:
    clipped = prepared_run(clips=True)
    unclipped = prepared_run(clips=False)
    attacks = [
        ("Plain burst", clipped, plain_burst, range(37, 40)),
        ("Burst fitted to the alarm's sample", clipped, quiet_burst, range(37, 40)),
        ("Rescaling", clipped, gradual_rescaling, range(24, 29)),
        ("Rescaling, without clipping", unclipped, rescaling, range(35, 36)),
    ]

    honest = Branch(clipped)
    snapshots = {}
    for start in sorted({rounds.start for *_, rounds in attacks}):
        honest.run(until=start)
        snapshots[start] = honest.simulation.snapshot()
    honest.run()

    print("| Attack | Attacked rounds | Final loss | Best loss | Alarms in rounds | Banned |")
    print("|---|---|--:|--:|---|--:|")
    print_row("None", honest, [])
    for name, prepared, strategy, rounds in attacks:
        branch = Branch(prepared, snapshots[rounds.start], strategy, rounds)
        branch.run()
        print_row(name, branch, honest.losses[: rounds.start])


if __name__ == "__main__":
    keep_freed_memory()
    torch.set_num_threads(1)
    with threadpool_limits(1):
        main()
