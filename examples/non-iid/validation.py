"""The server's validation loss, on 200 samples that are neither training nor test samples."""

import torch
from train import images, labels, model, validation


@torch.no_grad()
def loss(arrays):
    model.load_state_dict({name: torch.tensor(array) for name, array in arrays.items()})
    model.eval()
    return torch.nn.functional.cross_entropy(model(images[validation]), labels[validation])
