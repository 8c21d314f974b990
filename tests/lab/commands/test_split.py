"""Data split into files for devices."""

from pathlib import Path

import numpy as np
import pytest
from comlad_lab.commands.split import split_data

from comlad.config import parse_overrides
from comlad.errors import ConfigError
from comlad.experiment import read_experiment
from comlad.problems.datasets import Samples, read_samples
from comlad_server.setup import prepare, with_device_data


def sorted_rows(parts: list[Samples]) -> np.ndarray:
    """All samples with their labels, in an order that does not depend on the parts."""
    flat = [part.features.reshape(len(part.labels), -1) for part in parts]
    rows = np.column_stack(
        [np.concatenate(flat), np.concatenate([part.labels for part in parts]).astype(float)]
    )
    return rows[np.lexsort(rows.T)]


def test_holds_out_a_separate_test_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train").write_text("1 1:1 3:3\n-1 2:2\n")
    Path("test").write_text("1 1:5\n")

    split_data("train", 1, parse_overrides(["test=test"]), tmp_path)

    assert read_samples("held-out.npz").features.tolist() == [[5, 0, 0]]
    assert len(read_samples("device-0.npz").labels) == 2


def test_splits_the_data_of_a_function(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("own.py").write_text(
        "import numpy\ndef data(): return numpy.eye(40), numpy.arange(40) % 2"
    )

    split_data("./own.py:data", 2, [], tmp_path)

    assert sum(len(read_samples(str(file)).labels) for file in tmp_path.glob("*.npz")) == 40


@pytest.mark.parametrize(("data", "suffix"), [("breast-cancer", "csv"), ("digits", "npz")])
def test_every_sample_is_in_one_file(data: str, suffix: str, tmp_path: Path) -> None:
    split_data(data, 3, [], tmp_path)

    names = ["held-out", "device-0", "device-1", "device-2"]
    parts = [read_samples(str(tmp_path / f"{name}.{suffix}")) for name in names]
    assert (sorted_rows(parts) == sorted_rows([read_samples(data)])).all()


@pytest.mark.parametrize(
    ("split", "is_skewed"),
    [("dirichlet", True), ("label", True), ("iid", False)],
)
def test_files_have_the_given_sizes(split: str, is_skewed: bool, tmp_path: Path) -> None:
    split_data(
        "digits", 3, parse_overrides(["sizes=[100,900,2]", f"split={split}", "alpha=0.1"]), tmp_path
    )

    parts = [read_samples(str(tmp_path / f"device-{device}.npz")) for device in range(3)]
    assert [len(part.labels) for part in parts] == [100, 900, 2]
    assert len(np.unique(sorted_rows(parts), axis=0)) == 1002
    # An IID sample of 100 digits has about 10 of each class.
    assert (np.unique(parts[0].labels, return_counts=True)[1].max() > 30) == is_skewed


# Iris has 120 training samples (80% of 150), one fewer than 99 + 22.
@pytest.mark.parametrize("sizes", ["[9]", "[9,0]", "[99,22]"])
def test_refuses_sizes_that_do_not_fit(sizes: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        split_data("iris", 2, parse_overrides([f"sizes={sizes}"]), tmp_path)

    assert caught.value.key == "sizes"


def test_says_what_each_file_has(tmp_path: Path) -> None:
    (tmp_path / "all.csv").write_text("x,illness\n" + "1.5,flu\n2,cold\n" * 10)

    text = split_data(
        str(tmp_path / "all.csv"),
        2,
        parse_overrides(["label=illness", "split=iid", "held_out=0.5"]),
        tmp_path,
    )

    lines = text.splitlines()
    assert [line.partition(": ")[0] for line in lines] == [
        str(tmp_path / f"{name}.csv") for name in ("held-out", "device-0", "device-1")
    ]
    assert lines[0].partition(": ")[2].startswith("10 samples: ")
    assert "of class cold" in lines[0]
    assert (tmp_path / "device-0.csv").read_text().startswith("x,illness\n")


def test_the_files_are_data_of_devices(tmp_path: Path) -> None:
    split_data("breast-cancer", 3, parse_overrides(["alpha=1.0"]), tmp_path)
    tables = {
        "rounds": 1,
        "devices": {"count": 3},
        "problem": {"kind": "softmax-regression", "data": "devices", "test": "held-out.csv"},
        "step": {"learning_rate": 0.1},
    }

    prepared = prepare(read_experiment(tables, tmp_path))
    data = with_device_data(prepared, f"{tmp_path}/device-{{device}}.csv").device_data

    sizes = data["sizes"].tolist()
    assert sum(sizes) + 114 == 569  # 20% of the dataset's 569 samples are held out
    assert min(sizes) > 0


@pytest.mark.parametrize(
    ("devices", "assignments", "key"),
    [
        (0, [], "--devices"),
        (2, ["splt=iid"], "splt"),
        (2, ["split=owner"], "owner"),
    ],
)
def test_refuses_what_cannot_be_split(
    devices: int, assignments: list[str], key: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError) as caught:
        split_data("iris", devices, parse_overrides(assignments), tmp_path)

    assert caught.value.key == key
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("split", "unused"),
    [("iid", ["alpha", "similarity"]), ("dirichlet", ["similarity"]), ("similarity", ["alpha"])],
)
def test_warns_about_the_keys_of_a_different_split(
    split: str, unused: list[str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    split_data(
        "iris", 2, parse_overrides([f"split={split}", "alpha=1", "similarity=0.5"]), tmp_path
    )

    assert [message.split()[0] for message in caplog.messages] == unused


def test_splits_a_text_into_consecutive_parts(tmp_path: Path) -> None:
    (tmp_path / "all.txt").write_text("a\nb\nc\nd\ne\nf\n")

    split_data(str(tmp_path / "all.txt"), 2, parse_overrides(["held_out=0.3"]), tmp_path)

    texts = [(tmp_path / f"{x}.txt").read_text() for x in ("device-0", "device-1", "held-out")]
    assert texts == ["a\nb\n", "d\ne\n", "c\nf\n"]


def test_does_not_treat_a_libsvm_file_as_text(tmp_path: Path) -> None:
    (tmp_path / "all.txt").write_text("+1 1:0.5 3:1\n-1 2:1\n" * 5)

    assert "device-1.npz" in split_data(
        str(tmp_path / "all.txt"), 2, parse_overrides(["split=iid"]), tmp_path
    )


@pytest.mark.parametrize(("settings", "split"), [([], "iid"), (["alpha=0.5"], "dirichlet")])
def test_splits_iid_unless_asked_otherwise(tmp_path: Path, settings: list[str], split: str) -> None:
    expected = split_data("iris", 3, parse_overrides([f"split={split}"]), tmp_path)

    assert split_data("iris", 3, parse_overrides(settings), tmp_path) == expected
