"""The variants of the example's network, and the text that only this study uses."""

import sys
import tomllib
from functools import partial
from pathlib import Path

HERE = Path(__file__).resolve().parent
EXAMPLE = HERE.parents[1] / "examples/char-lm"
sys.path.append(str(EXAMPLE))

from characters import Network, Text, labelled, loss, samples, test_text, training_text  # noqa: E402
from characters import validation_text as tuning_text  # noqa: E402
from muon import Muon  # noqa: E402

__all__ = ["Muon", "Network", "loss", "test_text", "training_text", "tuning_text"]

SEEDS = (0, 1, 2)
TUNING_SEED = 100  # its runs are evaluated on `tuning_text`

plain = partial(Network, width=192, normalized=False)
normalized = partial(Network, width=192, normalized=True)
wide = partial(Network, width=256, normalized=True)
wide_plain = partial(Network, width=256, normalized=False)
large = partial(Network, width=512, normalized=True)


def example_tables() -> dict:
    """The example's experiment. Its files are named relative to this directory."""
    tables = tomllib.loads((EXAMPLE / "experiment.toml").read_text())
    tables["problem"]["model"] = "task.py:Network"
    tables["problem"]["loss"] = "task.py:loss"
    tables["problem"]["data"] = "task.py:training_text"
    tables["problem"]["test"] = "task.py:test_text"
    tables["local"]["optimizer"]["kind"] = "task.py:Muon"
    tables["evaluation"] = {"samples": 1000, "every": 1000}  # both sides report their final model
    return tables


def long_text() -> Text:
    """Almost the whole dictionary, for the runs that would exhaust `training_text`."""
    return labelled(samples()[2000:-1000])


def validation_text() -> Text:
    """About 1,000 characters that only the server has."""
    return labelled(samples()[-16:])
