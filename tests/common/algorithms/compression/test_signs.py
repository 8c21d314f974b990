"""Exact zeros do not make a weight drift."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.example_copies import EXAMPLES
from support.samples import fresh_rng, name_of
from support.simulated_rounds import simulate

import comlad
from comlad.algorithms.compression import (
    COMPRESSORS,
    Draws,
    RoundRobin,
    ScaledSign,
    TopK,
    chain_compressors,
)
from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare

WITHOUT_ZERO: list[dict[str, Any]] = [
    {"kind": "scaled-sign"},
    {"kind": "chunk-quantization", "bits": 1},
    {"kind": "chunk-quantization", "bits": 2},
]
WITH_ZERO: list[dict[str, Any]] = [
    {"kind": "chunk-quantization", "bits": 4},
    {"kind": "chunk-quantization", "bits": 8},
    {"kind": "natural"},
    {"kind": "qsgd", "levels": 2},
    {"kind": "terngrad"},
]


def sent_zeros(
    quantizer: dict[str, Any], *, keep: float | None = None, dimension: int = 500, rounds: int = 24
) -> Any:
    """The values that the zeros of one vector are sent as, shape (rounds, zeros)."""
    vector = fresh_rng().normal(size=dimension)
    vector[::5] = 0
    mask = RoundRobin(keep or 1.0)
    compressor = COMPRESSORS.read(quantizer)
    if keep is not None:
        compressor = chain_compressors([mask, compressor])

    sent = np.empty((rounds, dimension))
    for round, row in enumerate(sent):
        draws = Draws(partial(fresh_rng, round), mask.mask_key(0, round), round)
        compressor.compress(vector, draws).write_to(row)
    return sent[:, ::5]


@pytest.mark.parametrize("quantizer", WITHOUT_ZERO, ids=name_of)
def test_each_zero_alternates(quantizer: dict[str, Any]) -> None:
    # With keep = 0.4 and 0.3, cells of even and odd lengths mix. The last chunk is short.
    for keep in (None, 0.5, 0.4, 0.3):
        signs = np.sign(sent_zeros(quantizer, keep=keep, dimension=1000, rounds=12))

        drift = signs.cumsum(axis=0)

        assert (np.abs(drift).max(axis=0) == 1).all()


def test_a_zero_alternates_in_every_round_without_a_cyclic_mask() -> None:
    chain = chain_compressors([TopK(2), ScaledSign()])
    vector = np.array([0.0, 2, 0, 0, 0, 0])

    sent = [chain.compress(vector, Draws(fresh_rng, round=round)).values[0] for round in range(4)]

    assert sent == [1, -1, 1, -1]


@pytest.mark.parametrize("quantizer", WITH_ZERO, ids=name_of)
def test_other_quantizers_send_a_zero_exactly(quantizer: dict[str, Any]) -> None:
    assert not sent_zeros(quantizer, rounds=2).any()


def test_stochastic_quantization_sends_a_zero_on_average() -> None:
    sent = sent_zeros({"kind": "stochastic-quantization"}, rounds=40)

    assert abs(sent.mean()) <= 4 * sent.std() / np.sqrt(sent.size)  # four standard errors


def test_audits_know_the_signs_of_zeros_in_each_round(caplog: pytest.LogCaptureFixture) -> None:
    # Some pixels of the digits are always blank, so their weights have no gradient.
    stages = [{"kind": "round-robin", "keep": 0.4}, {"kind": "chunk-quantization", "bits": 2}]
    changes = {"rounds": 4, "compressor": stages, "audit.per_round": 10}
    changes["estimator"] = {"kind": "plain", "biased": True}

    comlad.run(EXAMPLES / "digits/low-bandwidth.toml", changes, progress=False)

    assert caplog.text.count("was caught") == 3  # only the attackers


EMBEDDING = """
import numpy as np
from torch import nn

def data():
    tokens = np.random.default_rng(0).integers(10, size=(400, 3))
    return tokens, tokens[:, 0] % 2

class Embedding(nn.Embedding):
    def forward(self, tokens):
        return super().forward(tokens.long())

def model():
    return nn.Sequential(Embedding(20, 4), nn.Flatten(), nn.Linear(12, 2))
"""


@pytest.mark.torch
def test_the_unused_rows_of_an_embedding_stay_in_place(tmp_path: Path) -> None:
    (tmp_path / "embedding.py").write_text(EMBEDDING)
    tables = {
        "rounds": 60,
        "preset": {"kind": "low-bandwidth", "bits_per_parameter": 0.4},
        "devices": {"count": 4, "byzantine": 1},
        "problem": {"kind": "torch", "model": "embedding.py:model", "data": "embedding.py:data"},
        "attack": {"kind": "sign-flip"},
    }
    run = prepare(read_experiment(tables, tmp_path))

    *_, (state, _) = simulate(run)

    used, unused = np.abs(state.model - run.initial_model())[:80].reshape(2, -1)
    # Alternating steps that shrink add up to less than the first one.
    first_step = 2 / np.sqrt(len(state.model))
    assert unused.max() < first_step < used.max()
