"""Ten devices train a PyTorch module. Two of them run the ALIE attack."""

import torch

from comlad.algorithms.aggregation import aggregate
from comlad.algorithms.attacks import attack

n, f = 10, 2
torch.manual_seed(0)
inputs = torch.randn(n, 200, 5)
labels = inputs.sum(dim=2, keepdim=True)

model = torch.nn.Linear(5, 1)
parameters = list(model.parameters())
optimizer = torch.optim.SGD(parameters, lr=0.1)

for _ in range(300):
    honest = []
    for device in range(n - f):
        loss = torch.nn.functional.mse_loss(model(inputs[device]), labels[device])
        gradients = torch.autograd.grad(loss, parameters)
        honest.append(torch.cat([gradient.flatten() for gradient in gradients]))
    byzantine = attack(honest, "alie", f, z=1.5)
    aggregated = aggregate([*honest, *byzantine], "geometric-median", f)
    parts = aggregated.split([parameter.numel() for parameter in parameters])
    for parameter, part in zip(parameters, parts, strict=True):
        parameter.grad = part.view_as(parameter)
    optimizer.step()

print("loss:", torch.nn.functional.mse_loss(model(inputs), labels).item())
