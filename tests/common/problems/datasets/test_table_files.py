"""Tables as R, pandas, spreadsheets and scipy leave them."""

import gzip
from pathlib import Path
from textwrap import dedent
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy.sparse import csr_matrix
from support.expected_errors import raises
from support.notices import only_notice

from comlad.errors import ConfigError, ErrorCode
from comlad.plugins.files import load_references
from comlad.problems.datasets import SampleData, Samples, read_samples

REMEDY = 'problem.data = "./data.py:load"'
ROWS = np.arange(30)
SHUFFLED = np.random.default_rng(0).permutation(ROWS)


@pytest.fixture(autouse=True)
def _in_a_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "content",
    [
        b"x,y,label\n1,2.5,a b\n3,4,c",
        b"\xef\xbb\xbfx,y,label\r\n1,2.5,a b\r\n3,4,c\r\n\r\n",
        b"x,y,label\r1,2.5,a b\r3,4,c\r",
        b'"x","y","label"\n"1","2.5","a b"\n"3","4","c"\n',
        b"x, y, label\n1, 2.5, a b\n,,\n3, 4, c\n,,\n \n",
        b"x,label,y\n+1,a b,25E-1\n3.0,c,4\n",
    ],
    ids=["plain", "Excel", "old Mac", "quotes", "spaces and blank rows", "label in the middle"],
)
def test_reads_the_forms_that_spreadsheets_save(content: bytes) -> None:
    Path("my.csv").write_bytes(content)

    samples = read_samples("my.csv")

    assert samples.columns == ("x", "y")
    assert samples.features.tolist() == [[1, 2.5], [3, 4]]
    assert samples.labels.tolist() == ["a b", "c"]


@pytest.mark.parametrize(
    ("content", "code", "fact"),
    [
        (b"x,label\n1,a\n2,NA\n", "missing", "line 3 has the missing value 'NA' in column 'label'"),
        (b"x,label\n1,0\n2,nan\n", "missing", "line 3"),
        (b"x,label\n1,0\n2,inf\n", "missing", "line 3"),
        (b"x,label\nred,a\n", "wrong-type", "line 2 has 'red' in column 'x'"),
        (b"x,label\n,a\n", "wrong-type", "line 2 has '' in column 'x'"),
        (b"x,label\n-inf,a\n", "wrong-type", "'-inf'"),
        (b'x,label\n"1,5",a\n', "wrong-type", "'1,5'"),
        (b'"","x","label"\n"1",5,"a"\n', "invalid-value", "row.names = FALSE"),
        (b'"x","label"\n"1",5,"a"\n', "unreadable", "3 values for 2 columns"),
        (b"x,x,label\n0,5,a\n", "invalid-value", "'x'"),
        (b"x;label\n1,5;a\n", "unreadable", "['x;label']"),
        (b"x\tlabel\n1\ta\n", "unreadable", "two columns"),
        ("x,label\n1,é\n".encode("cp1252"), "unreadable", "0xe9"),
        ("x,label\n1,a\n".encode("utf-16"), "unreadable", "cannot be read"),
    ],
)
def test_error_states_the_fact_and_the_function(content: bytes, code: ErrorCode, fact: str) -> None:
    Path("my.csv").write_bytes(content)

    with raises(code, "data") as caught:
        read_samples("my.csv")

    assert str(caught.value).startswith("my.csv: ")
    assert fact in str(caught.value)
    assert REMEDY in str(caught.value)


@pytest.mark.parametrize("name", ["my.tsv", "my.parquet", "my.xlsx"])
def test_a_different_format_needs_the_function(name: str) -> None:
    Path(name).write_text("x,y\n1,a\n")

    with raises("unreadable", "data") as caught:
        SampleData(data=name, label="y").load(1, seed=0)

    assert REMEDY in str(caught.value)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("my.txt", b"x,label\n1,a\n"),
        ("my.data", b"5.1,3.5,setosa\n"),
        ("my.jsonl", b'{"x": 1, "label": "a"}\n'),
        ("my.csv.gz", gzip.compress(b"x,label\n1,a\n", mtime=0)),
    ],
    ids=["txt", "data", "jsonl", "gz"],
)
def test_a_table_that_is_taken_for_libsvm_gets_the_function(name: str, content: bytes) -> None:
    Path(name).write_bytes(content)

    with raises("unreadable", "data") as caught:
        read_samples(name)

    assert "def load():" in str(caught.value)


def follow_the_error(table: str) -> Samples:
    """Load a table with the function that its error shows."""
    Path("table.csv").write_text(table)
    with pytest.raises(ConfigError) as caught:
        read_samples("table.csv")

    code = [line for line in str(caught.value).splitlines() if line.startswith(" ")]
    Path("data.py").write_text(dedent("\n".join(code)))
    return read_samples(load_references({"data": "./data.py:load"})["data"])


@pytest.mark.parametrize("missing", ["", "?"])
def test_the_function_in_the_error_works(missing: str) -> None:
    rows = ["age,income,plan,label", "20,5,pro,a", f"{missing},6,pro,a", "30,7,basic,b"]

    samples = follow_the_error("\n".join(rows))

    assert samples.features.tolist() == [[20, 5, 0, 1], [30, 7, 1, 0]]
    assert samples.labels.tolist() == ["a", "b"]


def test_the_function_in_the_error_never_takes_numbers_for_categories() -> None:
    with pytest.raises(ConfigError, match="unknown"):
        follow_the_error("age,income,plan,label\n20,5,pro,a\nunknown,7,basic,b")


@pytest.mark.parametrize(
    ("name", "values"),
    [
        *((name, SHUFFLED**2) for name in ("", "Unnamed: 0", "Unnamed: 0.1", "index")),
        *((name, SHUFFLED**2) for name in ("id", "customer_id", "PassengerId")),
        *((name, SHUFFLED**2) for name in ("Index", "idx", "level_0", "__index_level_0__", "...1")),
        *((name, SHUFFLED**2) for name in ("#", "rownames", "Row.names", "row_number", "rowid")),
        ("number", SHUFFLED + 1),
        ("X", np.random.default_rng(0).permutation(40)[:30]),  # a training split of 40 rows
        ("number", ROWS**2),
        ("number", -(ROWS**2)),
    ],
)
class TestIndexOrId:
    def test_is_refused_in_a_file(self, name: str, values: Any) -> None:
        pd.DataFrame({name: values, "x": ROWS / 7, "label": ROWS % 2}).to_csv("my.csv", index=False)

        with raises("invalid-value", "data") as caught:
            read_samples("my.csv")

        assert f"label: {name!r}; delete" in str(caught.value)

    def test_is_reported_in_the_result_of_a_function(self, name: str, values: Any) -> None:
        Path("data.py").write_text(
            "import pandas as pd\n"
            f"def load(): return pd.DataFrame({{{name!r}: {values.tolist()}}}), [0, 1] * 15"
        )

        data = SampleData(**load_references({"data": "./data.py:load"})).load(1, seed=0)

        assert repr(name) in only_notice(data.warnings, "id-column").text


def test_ordinary_columns_are_not_ids() -> None:
    columns = {"paid": SHUFFLED**2, "sorted": ROWS // 2, "time": ROWS / 7}
    pd.DataFrame({**columns, "label": ROWS}).to_csv("my.csv", index=False)

    assert read_samples("my.csv").columns == tuple(columns)


def test_integers_that_are_distinct_by_chance_are_not_ids() -> None:
    # 200 of 80,000 values are distinct in about 78% of all tables.
    salaries = np.random.default_rng(0).choice(np.arange(20_000, 100_000), 200, replace=False)
    pd.DataFrame({"salary": salaries, "label": salaries % 2}).to_csv("my.csv", index=False)

    assert read_samples("my.csv").columns == ("salary",)


def test_reads_truth_values_and_the_class_none(tmp_path: Path) -> None:
    (tmp_path / "MY.CSV").write_text("x,y,label\nTRUE,2,None\nFalse,3,Mild\n")

    samples = read_samples(str(tmp_path / "MY.CSV"))

    assert samples.features.tolist() == [[1, 2], [0, 3]]
    assert samples.labels.tolist() == ["None", "Mild"]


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
