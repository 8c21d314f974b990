"""Tables as R, pandas and scipy leave them."""

from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy.sparse import csr_matrix
from support.expected_errors import raises

from comlad.errors import ErrorCode
from comlad.problems.datasets import SampleData, Samples, read_samples, read_test_samples


@pytest.mark.parametrize(
    ("name", "text", "code", "fact"),
    [
        ("my.csv", "x,label\n1,a\n2,NA\n", "missing", "line 3"),
        ("my.csv", "x,label\n1,0\n2,nan\n", "missing", "line 3"),
        ("my.csv", '"","x","label"\n"1",5,"a"\n', "invalid-value", "row.names = FALSE"),
        ("my.tsv", '"x"\t"label"\n"1"\t5\t"a"\n', "unreadable", "row.names = FALSE"),
        ("my.csv", "Unnamed: 0,x,label\n0,5,a\n", "invalid-value", "column 1"),
        ("my.csv", "x,x,label\n0,5,a\n", "invalid-value", "'x'"),
        ("my.csv", "x,label\nred,a\n", "wrong-type", "get_dummies"),
        ("my.tsv", "x,label\n1,a\n", "unreadable", "tabs"),
    ],
)
def test_error_names_the_fault(
    tmp_path: Path, name: str, text: str, code: ErrorCode, fact: str
) -> None:
    (tmp_path / name).write_text(text)

    with raises(code, "data") as caught:
        read_samples(str(tmp_path / name))

    assert fact in str(caught.value)


def test_reads_truth_values_and_the_class_none(tmp_path: Path) -> None:
    (tmp_path / "MY.CSV").write_text("x,y,label\nTRUE,2,None\nFalse,3,Mild\n")

    samples = read_samples(str(tmp_path / "MY.CSV"))

    assert samples.features.tolist() == [[1, 2], [0, 3]]
    assert samples.labels.tolist() == ["None", "Mild"]


class TestParquet:
    @pytest.fixture(autouse=True)
    def arrow(self, tmp_path: Path) -> None:
        self.pa = pytest.importorskip("pyarrow")
        self.parquet = str(tmp_path / "my.parquet")
        self.csv = str(tmp_path / "my.csv")

    def write(self, **columns: Any) -> None:
        """Write the same table as .parquet, in several row groups, and as .csv."""
        table = self.pa.table(columns)
        pytest.importorskip("pyarrow.parquet").write_table(table, self.parquet, row_group_size=2)
        rows = (["" if x is None else str(x) for x in row.values()] for row in table.to_pylist())
        Path(self.csv).write_text("\n".join(map(",".join, [list(columns), *rows])))

    @pytest.mark.parametrize(
        "label", [[10, 9, 10], ["b", " a", "b"], [True, False, True], [0.1, 2, 3]]
    )
    def test_gives_the_same_samples_as_csv(self, label: list[Any]) -> None:
        self.write(
            double=[0.1, -0.0, 5e-324],
            single=np.array([0.1, 1e-45, 3e38], np.float32),
            half=np.array([0.1, 1, 2], np.float16),
            small=np.array([-128, 0, 127], np.int8),
            large=[2**53 + 1, 2**53 + 3, -(2**63)],
            unsigned=np.array([2**64 - 1, 2**63 + 1025, 0], np.uint64),
            flag=[True, False, True],
            decimal=[Decimal("0.10"), Decimal("1234567890123456789.01"), Decimal("-0.07")],
            text=["1e3", " 2 ", "TRUE"],
            category=self.pa.array(["7", "0.5", "7"]).dictionary_encode(),
            label=label,
            site=self.pa.array(["x", "y", "x"]).dictionary_encode(),
        )

        found, expected = (read_samples(path, owner="site") for path in (self.parquet, self.csv))

        assert found.features.tobytes() == expected.features.tobytes()
        assert found.features.flags.c_contiguous
        assert found.columns == expected.columns
        np.testing.assert_array_equal(found.labels, expected.labels, strict=True)
        np.testing.assert_array_equal(found.owners, expected.owners, strict=True)

    def test_does_not_parse_numeric_columns_as_text(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.write(x=[0.5, 1.5], y=[1, 2], z=[True, False], label=["a", "b"])
        monkeypatch.delattr("comlad.problems.datasets.InputFeature.value")

        assert read_samples(self.parquet).features.tolist() == [[0.5, 1, 1], [1.5, 2, 0]]

    @pytest.mark.parametrize(
        ("name", "values", "code"),
        [
            ("x", [1, 2, None], "missing"),
            ("x", [True, False, None], "missing"),
            ("x", [1, 2, np.nan], "not-finite"),
            ("x", ["1", "2", "red"], "wrong-type"),
            ("label", ["a", "b", None], "missing"),
            ("label", [1, 2, np.nan], "missing"),
        ],
    )
    def test_error_names_row_and_column(
        self, name: str, values: list[Any], code: ErrorCode
    ) -> None:
        self.write(**{"x": [1, 2, 3], "label": [0, 1, 0], name: values})

        with raises(code, "data") as caught:
            read_samples(self.parquet)

        caught.match(f"row 3 .* column '{name}'")

    def test_refuses_a_table_without_rows(self) -> None:
        self.write(x=np.empty(0), label=np.empty(0))

        with raises("missing", "data"):
            read_samples(self.parquet)

    def test_refuses_a_different_file_type(self) -> None:
        Path(self.parquet).write_text("x,label\n1,a\n")

        with raises("unreadable", "data"):
            read_samples(self.parquet)


@pytest.mark.parametrize("dtype", [object, "string", "category"])
def test_takes_the_types_of_pandas(dtype: Any) -> None:
    features = pd.DataFrame({"x": [1.5, 2], "y": [True, False]})

    samples = Samples.checked("my", features, pd.Series(["a ", "b"], dtype=dtype))

    assert samples.features.tolist() == [[1.5, 1], [2, 0]]
    assert (samples.labels.tolist(), samples.columns) == (["a", "b"], ("x", "y"))
    with raises("missing", "data"):
        Samples.checked("my", features, pd.Series(["a", None], dtype=dtype))
    with raises("mismatch", "data"):
        Samples.checked("my", features, [0, 1], test=(features[["y", "x"]], [0, 1]))


def test_sparse_features_must_be_dense() -> None:
    with raises("wrong-type", "data"):
        Samples.checked("my", csr_matrix(np.eye(2)), [0, 1])


def test_a_test_file_with_one_class_needs_the_key_classes(tmp_path: Path) -> None:
    (tmp_path / "my.csv").write_text("x,label\n1,a\n")

    with raises("missing", "test"):
        read_test_samples(SampleData(data="devices", test=str(tmp_path / "my.csv")))
