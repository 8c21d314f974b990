"""The code and the numbers in the README; integration/test_tutorial.py runs its commands."""

import csv
import re
from functools import partial
from pathlib import Path
from statistics import mean

import numpy as np
import pytest
from support.document_text import code_blocks, read_page
from support.example_copies import EXAMPLES, run_script

import comlad
from comlad.algorithms.attacks import standard_attacks
from comlad_lab.study import read_study

README = read_page("README.md")
# Maps a part of each row's label to the method's name in the demo.
METHODS = {
    "Plain averaging": "no defense (mean)",
    "[Byz-DM21]": "Byz-DM21",
    "[Com-LAD]": "Com-LAD (paper), load 3",
    "with momentum": "Com-LAD with momentum",
    "low-bandwidth": "low-bandwidth, load 3",
}
BEFORE_THE_LOOP = """
from itertools import repeat
import numpy as np
import comlad

model = {"weights": np.zeros(2, np.float32)}
dataset = [0]
batches = repeat(dataset)
optimizer = None

def train_step(model, optimizer, batch):
    model["weights"] += 1

"""


def published(study: str, column: str, **labels: str) -> float:
    """The mean of a column over the runs with these labels."""
    rows = csv.DictReader(read_page(f"lab/studies/{study}/results.csv").splitlines())
    return mean(float(row[column]) for row in rows if labels.items() <= row.items())


def test_states_the_accuracy_under_the_tailored_attack() -> None:
    defense = "Com-LAD with momentum, one class per subset"
    accuracy = published("presets/planned-drift", "accuracy", defense=defense)

    assert f"takes Com-LAD with momentum to {accuracy:.0%}." in README


def test_states_the_speed_ups_of_the_defenses_with_local_training() -> None:
    page = read_page("lab/studies/time-to-quality/README.md")
    rows = re.findall(r"(?m)^\| (?!low-bandwidth)[^|]+ \| (\S+) ± \S+ \| (\S+) ± ", page)
    unattacked = [float(speed_up) for speed_up, _ in rows]
    attacked = [float(speed_up) for _, speed_up in rows]

    assert f"{min(unattacked):.1f} to {max(unattacked):.1f}× as fast" in README
    assert f"between {min(attacked):.1f} and {max(attacked):.1f}×" in README


@pytest.mark.parametrize(("label", "method"), METHODS.items())
def test_shows_the_published_results_of_the_demos_methods(label: str, method: str) -> None:
    result = partial(published, "load/methods", method=method)
    unattacked = result("accuracy", attack="no attack")
    flipped = result("accuracy", attack="sign-flip")
    worst = min(result("accuracy", attack=attack) for attack in standard_attacks())
    payload = result("bytes_up") + result("bytes_down")

    (row,) = re.findall(rf"(?m)^\|.*{re.escape(label)}.*", README.replace("*", ""))

    assert row.endswith(f"| {unattacked:.0%} | {flipped:.0%} | {worst:.0%} | {payload:,.0f} B |")


@pytest.mark.long
@pytest.mark.parametrize("method", METHODS.values())
def test_the_documented_study_gives_the_published_results(method: str) -> None:
    (command,) = code_blocks(read_page("lab/studies/load/README.md"), "sh")
    study = read_study(EXAMPLES.parent / command.strip().removeprefix("comlad study "))
    labels = {"method": method, "attack": "sign-flip"}
    variant = next(each for each in study.variants() if each.labels == labels)

    run = comlad.run(variant.tables, {"seed": 21}, progress=False)

    expected = published("load/methods", "accuracy", seed="21", **labels)
    assert run.metrics["accuracy"] == pytest.approx(expected, abs=0.01)


@pytest.mark.long
def test_the_wrapped_loop_trains_after_init(tmp_path: Path) -> None:
    (loop,) = code_blocks(README, "python")
    (tmp_path / "train.py").write_text(BEFORE_THE_LOOP + loop)

    commands = "comlad init train.py\ncomlad run experiment.toml --set rounds=3"
    output = run_script(f"exec 2>&1\n{commands}", tmp_path)

    assert "warning" not in output
    assert np.load(tmp_path / "out/train/model.npy").tolist() == [60, 60]  # each step adds 1
