"""Loaded training data as an .npz file, for an attacker whose host cannot read the data's source.

The file has the training arrays and their encoding. It has no held-out or validation samples.
"""

import json
from dataclasses import fields
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np

from comlad.problems.datasets._data import Data
from comlad.problems.datasets._encoding import Encoding, Scales

_TRAIN = "train/"
_SCALE_FIELDS = ("scales", "label_scale")


def encode_training_data(data: Data) -> bytes:
    """Return the contents of the file. Equal data gives equal bytes."""
    arrays: dict[str, Any] = {_TRAIN + name: array for name, array in data.train.items()}
    if data.encoding is not None:
        settings = {field.name: getattr(data.encoding, field.name) for field in fields(Encoding)}
        for name in _SCALE_FIELDS:
            scales = settings.pop(name)
            if scales is not None:
                arrays[f"{name}/means"] = scales.means
                arrays[f"{name}/deviations"] = scales.deviations
        arrays["encoding"] = np.array(json.dumps(settings))

    file = BytesIO()
    np.savez(file, **arrays)
    return file.getvalue()


def read_training_data(path: Path) -> Data:
    """Read a file with the result of `encode_training_data`."""
    with np.load(path) as file:
        arrays = dict(file)
    train = {name.removeprefix(_TRAIN): arrays[name] for name in arrays if name.startswith(_TRAIN)}
    if "encoding" not in arrays:
        return Data(train)

    settings: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in json.loads(str(arrays["encoding"])).items()
    }
    for name in _SCALE_FIELDS:
        if f"{name}/means" in arrays:
            settings[name] = Scales(arrays[f"{name}/means"], arrays[f"{name}/deviations"])
    return Data(train, encoding=Encoding(**settings))
