"""Small modules and losses, as a person would write them, for 8×8 pixels and at least 3 classes."""

import torch
import torch.nn.functional as F
from torch import nn


def tiny() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 2, 3), nn.ReLU(), nn.Flatten(), nn.Linear(72, 5), nn.ReLU(), nn.Linear(5, 3)
    )


def linear() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 3))


def lazy() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.LazyLinear(3))


def dropout() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.Dropout(), nn.Linear(8, 10))


def tied() -> nn.Module:
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.Linear(64, 64), nn.Linear(64, 3))
    module[2].weight = module[1].weight
    return module


def keeps_outputs() -> nn.Module:
    module = linear()
    module.register_forward_hook(lambda module, _, outputs: setattr(module, "last", outputs))
    return module


def frozen() -> nn.Module:
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 4), nn.Linear(4, 3))
    module[1].requires_grad_(False)
    module.register_buffer("mean", torch.rand(2))
    return module


def quantised() -> nn.Module:
    """With frozen weights of 8 bits, and their scale in 16."""
    module = linear()
    module.codes = nn.Parameter(torch.eye(3, dtype=torch.int8), requires_grad=False)
    module.register_buffer("scale", torch.ones(1, dtype=torch.float16))
    module.register_forward_hook(lambda own, _, x: x @ (own.codes * own.scale).float())
    return module


def batch_norm() -> nn.Module:
    return nn.Sequential(nn.BatchNorm2d(1), nn.Flatten(), nn.Linear(64, 3))


def batch_norm_without_statistics() -> nn.Module:
    norm = nn.BatchNorm2d(1, track_running_stats=False)
    return nn.Sequential(norm, nn.Flatten(), nn.Linear(64, 3))


def lazy_batch_norm() -> nn.Module:
    return nn.Sequential(nn.LazyBatchNorm2d(), nn.Flatten(), nn.Linear(64, 3))


def deep_batch_norm() -> nn.Module:
    convolution = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten()
    return nn.Sequential(
        *convolution, nn.Linear(144, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10)
    )


def group_norm() -> nn.Module:
    return nn.Sequential(nn.GroupNorm(1, 1), nn.Flatten(), nn.Linear(64, 10))


def centers_batches() -> nn.Module:
    module = linear()
    module.register_forward_pre_hook(lambda _, inputs: inputs[0] - inputs[0].mean(0))
    return module


def counts_all_batches() -> nn.Module:
    module = linear()
    module.register_buffer("batches", torch.zeros(()))
    module.register_forward_hook(lambda own, *_: setattr(own, "batches", own.batches + 1))
    return module


def spectral_norm() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.utils.parametrizations.spectral_norm(nn.Linear(64, 3)))


def two_outputs() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 2))


def returns_tuple() -> nn.Module:
    module = linear()
    module.register_forward_hook(lambda module, _, outputs: (outputs, None))
    return module


def large_images() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 3))


def nothing_to_train() -> nn.Module:
    return nn.Flatten()


def with_argument(outputs: int) -> nn.Module:
    return nn.Linear(64, outputs)


def no_module() -> str:
    return "a network"


def smoothed(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(outputs, targets, label_smoothing=0.1)


def loss_of_each_sample(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(outputs, targets, reduction="none")


def loss_of_numbers(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return F.binary_cross_entropy_with_logits(outputs[:, 0], targets)


def failing_loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return outputs @ targets


def mixes_samples() -> nn.Module:
    module = linear()
    module.register_forward_pre_hook(lambda own, x: x[0] + x[0].sum(0) * own.training)
    return module


def in_place() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 5), nn.ReLU(inplace=True), nn.Linear(5, 3))


def strided() -> nn.Module:
    convolution = nn.Conv2d(1, 2, 3, stride=2, padding=2, dilation=2, bias=False)
    return nn.Sequential(convolution, nn.Tanh(), nn.Flatten(), nn.Linear(32, 3))


def looks_up() -> nn.Module:
    module = nn.Sequential(nn.Embedding(4, 2), nn.Dropout(), nn.Flatten(), nn.Linear(128, 3))
    module.register_forward_pre_hook(lambda _, inputs: inputs[0].long())
    return module


def branches() -> nn.Module:
    module = linear()
    module.register_forward_pre_hook(lambda _, inputs: -inputs[0] if inputs[0].sum() < 0 else None)
    return module
