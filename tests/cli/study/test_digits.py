"""The numbers of a column as text."""

from dataclasses import replace
from pathlib import Path

import pytest
from support.study_samples import made_up, result, study_of

from comlad_cli.study.cells import Cells
from comlad_cli.study.result_tables import caption, study_table, to_latex


def cells_of(directory: Path, table: str, metric: str, *values: list[float]) -> Cells:
    """A table of two rows with a value for each seed; they send 64 and 8 bits per parameter."""
    axis = '[axis.rate]\n"γ = 0" = {}\n"γ = 1" = {}\n'
    study = study_of(directory, f"{axis}[table]\n{table}", seeds=len(values[0]))
    runs = [
        [
            replace(result(10, **{metric: [0, x]}), bits=(bits, bits), uplink=[0, int(x)])
            for x in own
        ]
        for own, bits in zip(values, (64, 8), strict=True)
    ]
    return Cells(made_up(study, lambda rate, seed: runs[int(rate[-1])][seed]), study.tables[0])


def column(cells: Cells) -> list[str]:
    return [row[1] for row in study_table(cells).rows]


@pytest.mark.parametrize(
    ("first", "second", "texts"),
    [
        ([1, 3], [0.5, 0.504], ["2.000 ± 1.000", "0.502 ± 0.002"]),
        ([1e-8, 3e-8], [400, 500], ["(2.00 ± 1.00)e-8", "(4.50 ± 0.50)e2"]),
        ([12.5], [-1.25], ["12.500", "-1.250"]),
        ([0], [300], ["0", "300"]),
        ([1e300, 3e300], [1, 1], ["2.000e300", "(1.000 ± 0.000)e0"]),
    ],
)
def test_have_equal_digits(
    first: list[float], second: list[float], texts: list[str], tmp_path: Path
) -> None:
    assert column(cells_of(tmp_path, "", "loss", first, second)) == texts


@pytest.mark.parametrize(
    ("table", "text", "described"),
    [
        # 0.5 and 0.7 have a standard deviation of √0.02, and a standard error of √(0.02 / 2).
        ("", "0.600 ± 0.100", "standard error"),
        ('error = "standard deviation"', "0.600 ± 0.141", "standard deviation"),
        ("percent = true", "60.0 ± 10.0", "Accuracy in %"),
        ("percent = true\ndigits = 0", "60 ± 10", "Accuracy in %"),
    ],
)
def test_follow_the_options(table: str, text: str, described: str, tmp_path: Path) -> None:
    cells = cells_of(tmp_path, table, "accuracy", [0.5, 0.7], [0.9, 0.9])

    assert column(cells)[0] == text
    assert described in caption(cells)


def test_of_bytes_have_one_unit_and_name_the_baseline(tmp_path: Path) -> None:
    cells = cells_of(tmp_path, 'value = "uplink_bytes"', "loss", [1.65e9], [1.9e8])

    assert column(cells) == ["1650 MB", "190 MB"]
    assert "float32" in caption(cells)


def test_savings_are_relative_to_float32(tmp_path: Path) -> None:
    cells = cells_of(tmp_path, 'value = "saving"\ndigits = 1', "loss", [1], [1])

    assert column(cells) == ["0.5", "4.0"]  # 32 / 64 and 32 / 8 bits
    assert cells.table["γ = 1",]["saving"].is_best


def test_are_ascii_in_latex(tmp_path: Path) -> None:
    latex = to_latex(cells_of(tmp_path, "", "loss", [1, 2, 3, 4, 6], [5, 4, 3, 2, 1]))

    # The first row has a sample variance of 3.7, so its standard error is √(3.7 / 5).
    assert r"$\gamma$ = 0 & 3.20 $\pm$ 0.86 (tied) \\" in latex
