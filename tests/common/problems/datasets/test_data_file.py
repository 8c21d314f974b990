"""The file with the loaded training data of an attacker."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from comlad.problems.datasets import (
    Data,
    Encoding,
    Scales,
    encode_training_data,
    read_training_data,
)

SCALES = Scales(np.array([0.1, 0.2], np.float32), np.array([1.0, 3.0], np.float32))


@pytest.mark.parametrize(
    "encoding",
    [
        None,
        Encoding("digit", shape=(1, 2), classes=("a", "b")),
        Encoding("price", (2,), columns=("x", "y"), scales=SCALES, label_scale=SCALES),
        Encoding("label", (2,), raw_labels=True),
    ],
)
def test_keeps_the_training_data_but_not_the_held_out_data(
    tmp_path: Path, encoding: Encoding | None
) -> None:
    train: dict[str, Any] = {
        "features": np.arange(6, dtype=np.uint8).reshape(3, 2),
        "sizes": np.array([1, 2]),
    }
    data = Data(train, held_out={"features": np.ones(2)}, encoding=encoding)
    (tmp_path / "data.npz").write_bytes(encode_training_data(data))

    loaded = read_training_data(tmp_path / "data.npz")

    assert repr(loaded) == repr(Data(train, encoding=encoding))  # the repr includes the dtypes
