"""lab/studies/networks/README.md agrees with the tables of the studies that it summarizes."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "lab/studies/networks/README.md").read_text("utf-8")


def first_table(study: str) -> str:
    tables = (ROOT / "lab/studies/networks" / study / "table.md").read_text("utf-8")
    return str(re.findall(r"(?:\|.*\n)+", tables)[0])


def cells(study: str, row: str) -> list[str]:
    """The values of a row, each as "mean ± standard deviation"."""
    (line,) = (line for line in first_table(study).splitlines() if line.startswith(f"| {row} |"))
    return re.findall(r"[\d.]+ ± [\d.]+", line)


def means(study: str, row: str) -> list[float]:
    return [float(cell.split()[0]) for cell in cells(study, row)]


def says(text: str) -> bool:
    return text in " ".join(PAGE.split())


@pytest.mark.parametrize("study", ["networks", "networks-bytes"])
def test_shows_the_first_table_of_a_study(study: str) -> None:
    assert first_table(study) in PAGE


def test_states_the_effect_of_the_standard_attacks() -> None:
    (clean,) = means("networks-attacks", "no attack")
    attacks = ["alie, z by its formula", "ipm, ε = 0.1", "label-flip", "mimic", "gaussian"]

    drops = [clean - means("networks-attacks", attack)[0] for attack in attacks]

    assert says(f"the plain mean reaches {clean}%")
    assert says(f"by only {min(drops):.0f} to {max(drops):.0f} points")


def test_states_the_effect_of_inner_product_manipulation() -> None:
    (clean,) = means("networks-attacks", "no attack")
    mean, robust, best = (means("networks", row)[2] for row in ("mean", "d = 1", "d = 3, momentum"))

    assert says(f"is {mean - robust:.0f} points below that of the mean")
    assert says(f"still loses {clean - best:.0f} points to IPM")


def test_states_the_accuracy_of_the_convolutional_network() -> None:
    mean, single, triple = (cells("networks-cnn", row)[0] for row in ("mean", "d = 1", "d = 3"))

    assert says(f"{mean} with the mean, {single} with d = 1, and {triple} with d = 3")


def cells_by_row(table: str) -> dict[str, list[str]]:
    """The cells of a table without emphasis, by the name of their row."""
    _header, _alignment, *lines = table.splitlines()
    rows = [line.replace("*", "").strip("| ").split(" | ") for line in lines]
    return {name: values for name, *values in rows}


def step_limit_rows() -> dict[str, list[str]]:
    """The accuracy, γL and its limit for each method in the section on the step size limit."""
    _, _, section = PAGE.partition("## The step size limit of Byz-DM21")
    return cells_by_row(re.findall(r"(?:\|.*\n)+", section)[0])


def test_shows_the_accuracies_and_curvatures_of_the_step_limit_study() -> None:
    accuracies = cells_by_row(first_table("networks-step-limit"))
    curvatures = cells_by_row((ROOT / "lab/studies/networks/tables.md").read_text("utf-8"))

    rows = step_limit_rows()

    assert rows.keys() == accuracies.keys() == curvatures.keys()
    for method, (accuracy, step, _limit) in rows.items():
        learning_rate = 0.01 if "γ = 0.01" in method else 0.05
        curvature = float(curvatures[method][0])
        assert [accuracy] == accuracies[method]
        assert float(step) == pytest.approx(learning_rate * curvature, abs=0.006)


def test_the_conclusions_on_the_step_limit_follow_from_its_study() -> None:
    rows = step_limit_rows()
    accuracy = {method: means("networks-step-limit", method)[0] for method in rows}
    gain = {method: accuracy[method] - accuracy["Byz-DM21"] for method in rows}
    step = {method: float(row[1]) for method, row in rows.items()}
    limit = {method: float(row[2]) for method, row in rows.items()}
    dm21_limit = limit["Byz-DM21"]

    same_rate = [method for method in rows if "γ = 0.01" not in method]
    limit_decides = all((gain[method] > 0) == (limit[method] > dm21_limit) for method in same_rate)
    smaller_gain = min(gain["EF21-SGDM"], gain["Byz-VR-DM21"])
    smaller_step = min(step["EF21-SGDM"], step["Byz-VR-DM21"])
    gap_below_limit = accuracy["EF21-SGDM, γ = 0.01"] - accuracy["Byz-DM21, γ = 0.01"]

    assert says("the learning rate γ = 0.05 exceeds its") == (step["Byz-DM21"] > dm21_limit)
    assert says("A higher limit gives a higher accuracy") == limit_decides
    assert says(f"gain more than {int(smaller_gain)}.")
    assert says(f"more than ten times {dm21_limit}") == (smaller_step > 10 * dm21_limit)
    assert says("the gap disappears") == (abs(gap_below_limit) < 1)
    assert says(f"differ by {abs(gap_below_limit):.1f} points")
    assert says(f"gains {gain['Byz-DM21, η = 0.3']:.0f} points")
    assert says(f"lowers the accuracy by {-gain['Byz-DM21, fixed subsets']:.0f} points")
