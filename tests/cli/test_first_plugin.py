"""The errors that a first plug-in or notebook meets, and whether following them works."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import comlad
from comlad.algorithms.aggregation import Aggregation
from comlad.errors import ConfigError

EXPERIMENT: dict[str, Any] = {
    "rounds": 2,
    "devices": {"count": 5, "byzantine": 1},
    "problem": {"kind": "linear-regression", "dimension": 4},
    "aggregator": {"kind": "median"},
    "attack": {"kind": "sign-flip"},
    "step": {"learning_rate": 1e-4},
}


@dataclass(frozen=True)
class Mine:
    def __call__(self, vectors: Any, context: Any) -> Any:
        return np.median(vectors, axis=0)


DATACLASS = "import dataclasses\n@dataclasses.dataclass\nclass Mine:"


@pytest.mark.parametrize(
    ("key", "attempt", "remedy"),
    [
        ("aggregator", "def Mine(vectors): ...", "@dataclass.*docs/guides/plugins.md"),
        ("aggregator.before", "class Mine: ...", "@dataclass.*docs/guides/plugins.md"),
        ("attack", f"{DATACLASS} ...", "lacks __call__.*docs/guides/plugins.md"),
        ("step", f"{DATACLASS}\n    def __call__(self): ...", r"requires __call__\(self, model"),
    ],
)
def test_refuses_an_invalid_class(key: str, attempt: str, remedy: str, tmp_path: Path) -> None:
    file = tmp_path / "first_attempt.py"
    file.write_text(attempt)
    table = {"kind": f"{file}:Mine"}
    changes = {key: [table] if key.endswith("before") else table}

    with pytest.raises(ConfigError, match=remedy):
        comlad.run(EXPERIMENT, changes, progress=False)


def test_a_parameter_without_an_annotation_is_told_to_get_one(tmp_path: Path) -> None:
    file = tmp_path / "mine.py"
    code = (
        "from dataclasses import dataclass\n"
        "@dataclass(frozen=True)\n"
        "class Mine:\n"
        "    tau = 1.0\n"
        "    def __call__(self, vectors, context):\n"
        "        return self.tau * vectors.mean(axis=0)\n"
    )
    file.write_text(code)
    changes = {"aggregator": {"kind": f"{file}:Mine", "tau": 0.5}}

    with pytest.raises(ConfigError, match="annotate it as `tau: TYPE"):
        comlad.run(EXPERIMENT, changes, progress=False)

    file.write_text(code.replace("tau = ", "tau: float = "))
    assert comlad.run(EXPERIMENT, changes, progress=False).summary["rounds"] == 2


def test_an_aggregator_without_shortfall_requires_an_honest_majority() -> None:
    rule: Any = Mine()

    assert Aggregation(rule).shortfall(5, 2) is None
    assert Aggregation(rule).shortfall(4, 2) == "Mine requires n > 2f, but n = 4 and f = 2"


@pytest.mark.parametrize("changes", [{"aggregator.kind": Mine}, {"aggregator": Mine}])
def test_a_misplaced_class_is_told_how_to_pass_an_instance(changes: dict[str, Any]) -> None:
    with pytest.raises(ConfigError) as caught:
        comlad.run(EXPERIMENT, changes, progress=False)

    assert "an instance of a dataclass" in str(caught.value)
    assert '{"aggregator": Krum()}' in str(caught.value)
    custom = comlad.run(EXPERIMENT, {"aggregator": Mine()}, progress=False)
    assert custom.model == pytest.approx(comlad.run(EXPERIMENT, progress=False).model)


def test_a_data_frame_with_categories_is_shown_the_function() -> None:
    pandas = pytest.importorskip("pandas")
    columns = {"city": "a", "plan": "x", "age": None, "income": None, "label": [0, 1] * 10}
    problem = {"kind": "logistic-regression", "data": pandas.DataFrame(columns)}

    with pytest.raises(ConfigError, match="'a' in column 'city'") as caught:
        comlad.run(EXPERIMENT, {"problem": problem}, progress=False)

    assert "def load()" in str(caught.value)


def test_the_text_of_a_table_is_not_echoed_as_a_path() -> None:
    problem = {"kind": "logistic-regression", "data": "x,label\n" * 2000}

    with pytest.raises(ConfigError, match="instead of its contents") as caught:
        comlad.run(EXPERIMENT, {"problem": problem}, progress=False)

    assert len(str(caught.value)) < 300
