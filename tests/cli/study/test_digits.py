"""The numbers of a column as text."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support.study_samples import made_up, result, results_of, study_of

from comlad_cli.study.cells import Cells
from comlad_cli.study.options import TableOptions
from comlad_cli.study.result_tables import caption, study_table, to_latex

METRICS = ("accuracy", "site_accuracy", "attack_success_rate", "loss")
RESULTS = results_of(a=[result(10, **dict.fromkeys(METRICS, (0.0, 1.0)))])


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


def formatted(numbers: list[tuple[float, float]], **options: Any) -> list[str]:
    """Pairs of a mean and its error, as the first column of a table would show them."""
    cells = Cells(RESULTS, TableOptions(**options))
    number_format = cells.format(cells.columns[0], numbers)
    return [number_format(mean, error) for mean, error in numbers]


@pytest.mark.parametrize(
    ("means", "texts"),
    [
        ([999_999_999], ["999999999"]),
        ([1e9], ["1.000e9"]),
        ([3, 2.5], ["3.000", "2.500"]),
        ([0, 0.0125, math.nan], ["0.00000", "0.01250", "–"]),
        ([0.00125], ["0.001250"]),
        ([0.000125], ["1.250e-4"]),
        ([12_345.6], ["12346"]),
        ([123_456.7], ["1.235e5"]),
        ([1.5, 1500], ["1.500", "1500.000"]),
        ([1.5, 15_000], ["1.500e0", "1.500e4"]),
        ([0, 1.5e-7], ["0.000e0", "1.500e-7"]),
    ],
)
def test_without_errors_are_integers_or_have_four_digits(
    means: list[float], texts: list[str]
) -> None:
    assert formatted([(mean, math.nan) for mean in means], value="loss") == texts


@pytest.mark.parametrize(
    ("numbers", "texts"),
    [
        ([(2, 0), (3, 0)], ["2 ± 0", "3 ± 0"]),
        ([(2, 0), (3, 0.5)], ["2.00 ± 0.00", "3.00 ± 0.50"]),  # at least three digits
        ([(25, 0.02)], ["25.00 ± 0.02"]),
        ([(2.5, 2e-8)], ["2.5000 ± 0.0000"]),  # at most five digits
        ([(2500.5, 1e-7)], ["2500 ± 0"]),  # rounding noise is not an error
        ([(2.5, math.inf)], ["2.500"]),
        ([(2.5, 0.5), (250, 0.002)], ["2.500 ± 0.500", "250.000 ± 0.002"]),
        ([(2.5, 0.5), (2.5e6, 2e3)], ["(2.500 ± 0.500)e0", "(2.500 ± 0.002)e6"]),
        ([(2e-7, 3e-6)], ["(0.20 ± 3.00)e-6"]),
    ],
)
def test_show_the_first_digit_of_each_error(
    numbers: list[tuple[float, float]], texts: list[str]
) -> None:
    assert formatted(numbers, value="loss") == texts


@pytest.mark.parametrize(
    ("means", "texts"),
    [
        ([0], ["0 B"]),
        ([0.75], ["1 B"]),
        ([999, 2000], ["999 B", "2000 B"]),
        ([0, 1000], ["0.00 kB", "1.00 kB"]),
        ([2e15], ["2000 TB"]),
    ],
)
def test_of_bytes_have_the_unit_of_the_smallest_count(means: list[float], texts: list[str]) -> None:
    assert formatted([(mean, math.nan) for mean in means], value="bytes_up") == texts


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"value": "loss", "percent": True}, "200.0"),
        ({"value": ("loss", "accuracy"), "percent": True}, "2"),
        ({"value": ("site_accuracy", "loss"), "percent": True}, "200.0"),
        ({"value": ("attack_success_rate", "loss"), "percent": True}, "200.0"),
        ({"at": "bytes"}, "2.000"),
        ({"target": 0.5}, "2 B"),
        ({"target": 0.5, "at": "rounds"}, "2"),
        ({"target": 0.5, "at": "rounds", "percent": True}, "2"),
    ],
)
def test_have_the_unit_of_their_value_or_of_its_cost(options: dict[str, Any], text: str) -> None:
    assert formatted([(2, math.nan)], **options) == [text]
