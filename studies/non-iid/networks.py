"""The three models of the study. Each has the same methods, so that one script trains them all."""

import numpy as np

CLASSES = 10


def probabilities(logits):
    odds = np.exp(logits - logits.max(axis=1, keepdims=True))
    return odds / odds.sum(axis=1, keepdims=True)


def cross_entropy(logits, labels):
    shifted = logits - logits.max(axis=1, keepdims=True)
    log_totals = np.log(np.exp(shifted).sum(axis=1))
    return float(np.mean(log_totals - shifted[np.arange(len(labels)), labels]))


def _logit_gradient(logits, labels):
    gradient = probabilities(logits)
    gradient[np.arange(len(labels)), labels] -= 1
    return gradient / len(labels)


class _NumpyNetwork:
    """A network whose `model` is a dict of arrays."""

    def load(self, arrays):
        self.model = dict(arrays)

    def arrays(self):
        return self.model

    def step(self, features, labels, learning_rate):
        for name, gradient in self.gradient(features, labels).items():
            self.model[name] -= learning_rate * gradient


class Linear(_NumpyNetwork):
    """Softmax regression on 200 features."""

    def __init__(self, seed):
        self.model = {
            "weight": np.zeros((200, CLASSES), np.float32),
            "bias": np.zeros(CLASSES, np.float32),
        }

    def logits(self, features):
        return features @ self.model["weight"] + self.model["bias"]

    def gradient(self, features, labels):
        outer = _logit_gradient(self.logits(features), labels)
        return {"weight": features.T @ outer, "bias": outer.sum(axis=0)}


class Mlp(_NumpyNetwork):
    """An 81-32-10 network with ReLU."""

    def __init__(self, seed):
        rng = np.random.default_rng(seed)
        self.model = {
            "weight1": rng.normal(0, 81**-0.5, (81, 32)).astype(np.float32),
            "bias1": np.zeros(32, np.float32),
            "weight2": rng.normal(0, 32**-0.5, (32, CLASSES)).astype(np.float32),
            "bias2": np.zeros(CLASSES, np.float32),
        }

    def logits(self, features):
        return self._output(self._hidden(features))

    def gradient(self, features, labels):
        hidden = self._hidden(features)
        outer = _logit_gradient(self._output(hidden), labels)
        inner = (outer @ self.model["weight2"].T) * (hidden > 0)
        return {
            "weight1": features.T @ inner,
            "bias1": inner.sum(axis=0),
            "weight2": hidden.T @ outer,
            "bias2": outer.sum(axis=0),
        }

    def _hidden(self, features):
        return np.maximum(features @ self.model["weight1"] + self.model["bias1"], 0)

    def _output(self, hidden):
        return hidden @ self.model["weight2"] + self.model["bias2"]


class Cnn:
    """Two convolutions with BatchNorm and a linear layer, for images of 9×9 pixels."""

    def __init__(self, seed):
        import torch
        from torch import nn

        torch.manual_seed(seed)
        self._torch = torch
        self.model = nn.Sequential(
            nn.Unflatten(1, (1, 9, 9)),
            nn.Conv2d(1, 8, kernel_size=3, stride=2, padding=1, bias=False),
            nn.BatchNorm2d(8),
            nn.ReLU(),
            nn.Conv2d(8, 16, kernel_size=3, bias=False),
            nn.BatchNorm2d(16),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(16 * 3 * 3, CLASSES),
        )

    def load(self, arrays):
        tensors = {name: self._torch.tensor(array) for name, array in arrays.items()}
        self.model.load_state_dict(tensors)

    def arrays(self):
        return {name: tensor.numpy() for name, tensor in self.model.state_dict().items()}

    def logits(self, features):
        self.model.eval()
        with self._torch.no_grad():
            return self.model(self._torch.from_numpy(features)).numpy()

    def gradient(self, features, labels):
        self._backward(features, labels)
        return {name: value.grad.numpy() for name, value in self.model.named_parameters()}

    def step(self, features, labels, learning_rate):
        self._backward(features, labels)
        for parameter in self.model.parameters():
            parameter.data.sub_(parameter.grad, alpha=learning_rate)

    def _backward(self, features, labels):
        torch = self._torch
        self.model.train()
        self.model.zero_grad()
        logits = self.model(torch.from_numpy(features))
        torch.nn.functional.cross_entropy(logits, torch.from_numpy(labels)).backward()
