"""The optimizers of Keras and optax survive a restart, according to `comlad check`."""

import re
import sys
from pathlib import Path

import pytest
from support.cluster import run_comlad
from support.document_text import code_blocks, read_page

pytestmark = pytest.mark.examples

KERAS_SETUP = """
import keras, numpy as np, comlad
keras.utils.set_random_seed(0)
features = np.random.normal(size=(64, 20)).astype("float32")
labels = features[:, :10]
# Keras's torch backend never resets the gradients of a layer whose path repeats; see findings/.
name = "projection" if keras.backend.backend() == "jax" else None
def tower():
    inputs = keras.Input([20])
    return keras.Model(inputs, keras.layers.Dense(10, name=name)(inputs))
inputs = keras.Input([20])
model = keras.Model(inputs, tower()(inputs) + tower()(inputs))  # with a name, their paths are equal
model.compile(optimizer="adam", loss="mse")
"""
OPTAX_SCRIPT = """
import dataclasses, jax, jax.numpy as jnp, optax, comlad

@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Layer:
    weight: jax.Array
    activation: object = dataclasses.field(metadata={"static": True})

activation = lambda x: jnp.tanh(x)  # pickle cannot save it
def loss(layer):
    return jnp.mean((layer.activation(layer.weight) - jnp.linspace(0, 1, 500)) ** 2)

model = {"weight": jnp.zeros(500)}
optimizer = optax.chain(optax.clip(1), optax.inject_hyperparams(optax.adam)(0.01))
state = {"optimizer": optimizer.init(Layer(model["weight"], activation))}
with comlad.join(model, state=state) as run:
    for round in run:
        layer = Layer(jnp.array(model["weight"]), activation)
        updates, state["optimizer"] = optimizer.update(jax.grad(loss)(layer), state["optimizer"])
        model["weight"] = optax.apply_updates(layer, updates).weight
        round.send(samples=1)
"""


def restart_verdict(script: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(directory)
    Path("train.py").write_text(script)
    done = run_comlad("check", "--", sys.executable, "train.py")
    verdict = re.search(r"^  restart +(\w+)", done.stdout, re.MULTILINE)
    assert verdict, done.stdout + done.stderr
    return verdict[1]


@pytest.mark.parametrize("backend", ["torch", "jax"])
def test_the_guides_keras_snippet_survives_a_restart(
    backend: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks = code_blocks(read_page("docs/guides/federation.md"), "python")
    [snippet] = [block for block in blocks if "keras" in block]
    monkeypatch.setenv("KERAS_BACKEND", backend)
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))

    script = KERAS_SETUP + snippet.replace("with comlad", "assert len(weights) == 4\nwith comlad")

    assert restart_verdict(script, tmp_path, monkeypatch) == "ok"


def test_optax_survives_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert restart_verdict(OPTAX_SCRIPT, tmp_path, monkeypatch) == "ok"
