"""Models, losses and metrics for rows of two features, as users write them."""

from typing import Any

import torch
import torch.nn.functional as F
from sklearn.metrics import f1_score, roc_auc_score
from torch import nn
from torch.utils.checkpoint import checkpoint


def linear() -> nn.Module:
    return nn.Linear(2, 1, bias=False)


def classifier() -> nn.Module:
    return nn.Sequential(nn.Linear(2, 4), nn.Dropout(), nn.Linear(4, 2))


def centered() -> nn.Module:
    module = nn.Linear(2, 2)
    module.register_forward_pre_hook(lambda own, x: x[0] - own.training * x[0].mean(0))
    return module


def sequence() -> nn.Module:
    """Averages over the steps of a time series, shape (B, steps, 2)."""
    module = nn.Linear(2, 2)
    module.register_forward_pre_hook(lambda _, inputs: inputs[0].mean(1))
    return module


class Blocks(nn.Module):  # type: ignore[misc]
    def __init__(self, reentrant: bool | None = None) -> None:
        super().__init__()
        self.blocks = nn.ModuleList([classifier(), classifier()])
        self.reentrant = reentrant

    def forward(self, x: Any) -> Any:
        for block in self.blocks:
            is_plain = self.reentrant is None
            x = block(x) if is_plain else checkpoint(block, x, use_reentrant=self.reentrant)
        return x


def reentrant() -> nn.Module:
    return Blocks(True)


def not_reentrant() -> nn.Module:
    return Blocks(False)


def with_unused_layer() -> nn.Module:
    module = Blocks()
    module.spare = nn.Linear(1, 1)
    return module


def cox(outputs: Any, labels: Any) -> Any:
    """The negative partial log-likelihood; the labels' columns are the time and the event."""
    order = labels[:, 0].argsort(descending=True)
    risks = outputs[order, 0]
    return ((risks.logcumsumexp(0) - risks) * labels[order, 1]).mean()


def l1(outputs: Any, labels: Any) -> Any:
    return (outputs[:, 0] - labels).abs().mean()


def focal(outputs: Any, labels: Any) -> Any:
    losses = F.cross_entropy(outputs, labels, reduction="none")
    return ((1 - torch.exp(-losses)) * losses).mean()


def sklearn_scores(outputs: Any, labels: Any) -> dict[str, float]:
    return {
        "own_f1": f1_score(labels, outputs.argmax(1)),
        "own_auc": roc_auc_score(labels, outputs[:, 1] - outputs[:, 0]),
    }
