"""The comparison with scikit-learn on tabular data."""

from pathlib import Path

import pandas as pd
import pytest
from sklearn.datasets import load_diabetes, load_wine

from bench.real_tables import MAX_GAP, RIDGE, SOFTMAX, TABLES, compare, page

ROOT = Path(__file__).parents[2]


def test_page_has_the_recorded_runs_of_all_tables() -> None:
    runs = pd.read_csv(ROOT / "lab/studies/tables/results.csv")

    assert (ROOT / "lab/studies/tables/README.md").read_text("utf-8") == page(runs)
    assert [*runs.table.unique()] == [*TABLES]


@pytest.mark.long
@pytest.mark.parametrize("kind", [SOFTMAX, RIDGE])
def test_runs_are_near_scikit_learn(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    rows = (load_diabetes if kind == RIDGE else load_wine)(as_frame=True).frame

    runs = pd.DataFrame(compare(rows, "target", kind, seed=0))

    assert (runs["comlad"] - runs["scikit-learn"]).abs().mean() < MAX_GAP
