import numpy as np
import pytest
from support.samples import fresh_rng

from comlad.problems import Data, SoftmaxRegression
from comlad.problems._linear_models import float_features
from comlad.problems._regression import LogisticRegression

PIXELS = fresh_rng().integers(0, 256, (5000, 6), np.uint8)


@pytest.mark.parametrize("bias", [False, True])
def test_bytes_are_scaled_to_1(bias: bool) -> None:
    expected = float_features(PIXELS / 255, bias)

    features = float_features(PIXELS, bias)

    assert features.shape == expected.shape
    assert features[10:20].tobytes() == expected[10:20].tobytes()
    assert features[[3, 4999]].tobytes() == expected[[3, 4999]].tobytes()
    model = fresh_rng().normal(size=(features.shape[1], 3))
    np.testing.assert_allclose(features @ model, expected @ model, rtol=1e-6)


@pytest.mark.parametrize("problem", [SoftmaxRegression(), LogisticRegression()])
def test_bytes_give_the_gradients_of_scaled_features(
    problem: SoftmaxRegression | LogisticRegression,
) -> None:
    labels = np.where(PIXELS[:, 0] > 99, 1, 0 if isinstance(problem, SoftmaxRegression) else -1)
    arrays = {"labels": labels, "sizes": np.array([3000, 2000])}

    scaled, pixels = (
        problem.objective(Data(arrays | {"features": features}))
        for features in (PIXELS / 255, PIXELS)
    )

    model = fresh_rng().normal(size=scaled.dimension)
    subsets = np.arange(2)
    expected = scaled.gradients(model, subsets)
    assert pixels.gradients(model, subsets).tobytes() == expected.tobytes()
    assert pixels.loss(model) == pytest.approx(scaled.loss(model))
