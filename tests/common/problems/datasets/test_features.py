"""[problem] columns selects and encodes the columns of a table."""

import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from support.expected_errors import raises

from comlad.problems.datasets import SampleData, read_new_samples, read_samples

TABLE = """id,plan,age,a=b,floor,label
C1,basic,20,5,1,yes
C2,pro,NA,6,2,no
C3,,40,7,,no
"""
COLUMNS = ("plan=pro", "plan=basic", "age or 33", "a=b", "floor=1", "floor=2")
FEATURES = [[0, 1, 20, 5, 1, 0], [1, 0, 33, 6, 0, 1], [0, 0, 40, 7, 0, 0]]


@pytest.fixture
def table(tmp_path: Path) -> str:
    path = tmp_path / "table.csv"
    path.write_text(TABLE)
    return str(path)


def test_encodes_categories_and_fills_gaps(table: str) -> None:
    samples = read_samples(table, columns=COLUMNS)

    assert samples.features.tolist() == FEATURES
    assert not samples.unused


def test_reads_a_data_frame_like_its_file(table: str) -> None:
    # Because of the gap, pandas turns the floors into 1.0 and 2.0.
    _, samples = read_new_samples(pd.read_csv(table), "label", COLUMNS)

    assert samples.features.tolist() == FEATURES


def test_recognizes_categories_that_pandas_has_converted(table: str) -> None:
    Path(table).write_text("pain,day,label\nNone,2020-01-01,0\nHigh,2020-01-02,1\n")
    columns = ["pain=None", "day=2020-01-01"]

    _, samples = read_new_samples(pd.read_csv(table, parse_dates=["day"]), "label", columns)

    assert samples.features.tolist() == [[1, 1], [0, 0]]


def test_reports_a_category_for_which_the_model_has_no_input(table: str) -> None:
    (unused,) = read_samples(table, columns=["plan=basic"]).unused

    assert "'pro' in column 'plan'" in unused.description


def test_refuses_a_feature_that_is_made_from_the_label(table: str) -> None:
    with raises("conflict", "columns"):
        read_samples(table, columns=["label=yes"])


def test_reports_each_problem_once_with_all_its_columns(table: str) -> None:
    with raises("wrong-type", "data") as caught:
        read_samples(table)

    problems = re.findall(r"line (\d) .* in column '(\w+)'.*same for (.*)", str(caught.value))
    assert problems == [("2", "id", "'plan'"), ("4", "plan", "'age', 'floor'")]


def test_lets_no_server_pick_cells_from_a_private_table(table: str) -> None:
    problem = SampleData(data="devices", columns=("id=C1",), classes=2)

    with raises("wrong-type", "data"):
        problem.read_source(table)


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_keeps_the_order_of_rows_across_blocks(tmp_path: Path, suffix: str) -> None:
    numbers = np.arange(20_000)
    frame = pd.DataFrame({"half": numbers / 2, "negative": -numbers, "label": numbers})
    path = tmp_path / f"long.{suffix}"
    getattr(frame, f"to_{suffix}")(path, index=False)

    samples = read_samples(str(path))

    assert np.array_equal(np.column_stack([samples.features, samples.labels]), frame)
