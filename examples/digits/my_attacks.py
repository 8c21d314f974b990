from dataclasses import dataclass

import numpy as np


@dataclass(frozen=True)
class NextDigit:
    """Shift each digit's gradient to the next digit, and multiply it by `size`."""

    size: float = 3.0

    def __call__(self, view):  # view.honest is this device's honest update
        return self.size * np.roll(view.honest, 1)  # ten weights per pixel, one per digit
