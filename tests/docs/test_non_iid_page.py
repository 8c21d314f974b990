"""studies/non-iid/README.md agrees with the runs of its study."""

import csv
from collections import defaultdict
from statistics import mean

import pytest
from support.document_text import read_page
from support.paths import ROOT

RESULTS = ROOT / "studies/non-iid/results.csv"
TASKS = ("mlp", "mlp-20", "linear", "cnn")
LABELS = {
    "nnm": "NNM + trimmed mean",
    "clipping": "Clipping + mean",
    "fltrust": "FLTrust",
    "validated": "Validated weights",
}


def mean_accuracies(task: str, rule: str) -> dict[str, float]:
    """The accuracy under each attack, averaged over the five seeds."""
    by_attack = defaultdict(list)
    for row in csv.DictReader(RESULTS.read_text("utf-8").splitlines()):
        if (row["task"], row["scenario"], row["rule"]) == (task, "plain", rule):
            by_attack[row["attack"]].append(float(row["accuracy"]))
    assert {len(values) for values in by_attack.values()} == {5}
    return {attack: mean(values) for attack, values in by_attack.items()}


def as_range(gaps: list[float]) -> str:
    return f"{min(gaps):+.1f} to {max(gaps):+.1f}".replace("-", "−")


@pytest.mark.parametrize("rule", LABELS)
def test_the_table_shows_the_gaps_to_the_oracle(rule: str) -> None:
    clean_gaps = []
    worst_gaps = []
    for task in TASKS:
        oracle = mean_accuracies(task, "oracle")
        accuracies = mean_accuracies(task, rule)
        common_attacks = mean_accuracies(task, "nnm").keys() - {"none", "leaked"}
        worst = min(accuracies[attack] for attack in common_attacks)
        clean_gaps.append(accuracies["none"] - oracle["none"])
        worst_gaps.append(worst - oracle["absent"])

    row = f"| {LABELS[rule]} | {as_range(clean_gaps)} | {as_range(worst_gaps)} |"
    assert row in read_page("studies/non-iid/README.md")


@pytest.mark.parametrize(
    "title", ["Validated weights minus the oracle: accuracy", "Accuracy minus the oracle's: mlp-10"]
)
def test_the_tables_of_late_attacks_are_those_of_the_study(title: str) -> None:
    blocks = RESULTS.with_name("tables.md").read_text("utf-8").split("\n\n")
    heading = blocks.index(f"## {title}")

    assert blocks[heading + 1] in read_page("studies/non-iid/README.md").replace("−", "-")
