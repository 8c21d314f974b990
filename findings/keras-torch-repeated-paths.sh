#!/bin/sh
# Keras 3.16.0 with PyTorch 2.13.0 as its backend: if two nested models contain layers of the same
# name, their variables get the same path, and `model.parameters()` lists only one of each pair.
# `zero_grad` then misses the others, whose gradients survive it. A checkpoint of the weights and the
# optimizer does not contain these gradients.
#
# Seen: "4 weights, 2 parameters, 2 gradients left" with equal names, and "4 weights, 4 parameters,
# 0 gradients left" with different names.
set -eu
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --no-compile keras==3.16.0 torch==2.13.0

KERAS_BACKEND=torch KERAS_HOME=$work "$work/venv/bin/python" - <<'PYTHON'
import keras
import numpy as np


def describe(names):
    towers = []
    for name in names:
        inputs = keras.Input([3])
        towers.append(keras.Model(inputs, keras.layers.Dense(2, name=name)(inputs)))
    inputs = keras.Input([3])
    model = keras.Model(inputs, towers[0](inputs) + towers[1](inputs))
    model.compile(optimizer="sgd", loss="mse")
    model.fit(np.ones((4, 3)), np.ones((4, 2)), verbose=0)
    model.zero_grad()

    parameters = len(list(model.parameters()))
    left = sum(weight.value.grad is not None for weight in model.weights)
    return f"{len(model.weights)} weights, {parameters} parameters, {left} gradients left"


seen = [describe(["head", "head"]), describe(["left", "right"])]
print(*seen, sep="\n")
assert seen == [
    "4 weights, 2 parameters, 2 gradients left",
    "4 weights, 4 parameters, 0 gradients left",
]
PYTHON
