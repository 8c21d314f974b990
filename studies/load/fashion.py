"""A small version of Fashion-MNIST, which is much harder than the digits."""

from functools import cache
from typing import Any

from comlad.problems.datasets import read_samples

TRAINING_IMAGES = 5000
TEST_IMAGES = 2000


@cache
def pooled() -> tuple[Any, ...]:
    """The first training and test images with their labels, reduced to 9×9 pixels in [0, 1]."""
    samples = read_samples("fashion-mnist")
    assert samples.test is not None
    test_images, test_labels = samples.test

    return (
        _average_blocks(samples.features[:TRAINING_IMAGES]),
        samples.labels[:TRAINING_IMAGES],
        _average_blocks(test_images[:TEST_IMAGES]),
        test_labels[:TEST_IMAGES],
    )


def _average_blocks(images: Any) -> Any:
    """Drop the last row and column of each image, and average blocks of 3×3 pixels."""
    cropped = images.reshape(-1, 28, 28)[:, :27, :27]
    return cropped.reshape(-1, 9, 3, 9, 3).mean(axis=(2, 4)) / 255
