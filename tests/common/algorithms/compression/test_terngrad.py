import numpy as np
from support.samples import dense, draws, fresh_rng

from comlad.algorithms.compression import TernGrad


def test_agrees_with_a_loop() -> None:
    vector = fresh_rng().normal(0, 2, 200)
    rng = fresh_rng(9)

    sent = dense(TernGrad().compress(vector, draws(9)))

    scale = max(abs(vector))
    for value, found in zip(vector, sent, strict=True):
        kept = rng.random() < abs(value) / scale
        assert found == (np.sign(value) * scale if kept else 0.0)


def test_is_exact_for_the_largest_magnitude() -> None:
    vector = np.array([1.0, -8.0, 8.0, 0.0])

    for seed in range(5):
        sent = dense(TernGrad().compress(vector, draws(seed)))
        assert sent[1:].tolist() == [-8.0, 8.0, 0.0]


def test_sends_an_infinite_scale_without_digits_or_warnings() -> None:
    payload = TernGrad().compress(np.array([1.0, -np.inf]), draws())

    assert payload.value_bytes == np.array(np.inf, "<f8").tobytes() + bytes(1)
