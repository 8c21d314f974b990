"""The experiments in docs/ are read, and the reference has every key with its default."""

import re
import tomllib
from dataclasses import MISSING, fields
from pathlib import Path
from typing import Any

import pytest

from comlad.engine import Devices
from comlad.experiment import prepare, read_experiment
from comlad.method import Downlink
from comlad.runs import Evaluation

DOCS = Path(__file__).parents[3] / "docs"


def experiment_of(page: str) -> dict[str, Any]:
    """The tables of the first TOML block of a page."""
    found = re.search(r"^```toml\n(.*?)^```", (DOCS / page).read_text("utf-8"), re.M | re.S)
    assert found is not None
    return tomllib.loads(found[1])


@pytest.mark.parametrize(
    ("table", "kind"), [("devices", Devices), ("downlink", Downlink), ("evaluation", Evaluation)]
)
def test_has_every_key_with_its_default(table: str, kind: Any) -> None:
    shown = experiment_of("experiment.md")[table]

    # Keys that do not fit the page's experiment are comments.
    optional = re.findall(r"^# (\w+) = ", (DOCS / "experiment.md").read_text("utf-8"), re.M)
    names = [field.name for field in fields(kind)]
    assert list(shown) == [name for name in names if name in shown or name not in optional]
    defaults = {f.name: f.default for f in fields(kind) if f.default not in (MISSING, None)}
    assert {key: shown[key] for key in defaults} == defaults


def test_can_be_run() -> None:
    reference, stateful = experiment_of("experiment.md"), experiment_of("estimators.md")

    prepare(read_experiment(reference))
    prepare(read_experiment(reference | stateful))
