"""The code and the numbers in the README; integration/test_tutorial.py runs its commands."""

import re
from pathlib import Path

import numpy as np
import pytest
from support.document_text import code_blocks, read_page
from support.example_copies import run_script

import comlad
from comlad_lab.study import read_study, study_file

README = read_page("README.md")
BEFORE_THE_LOOP = """
from types import SimpleNamespace
import numpy as np
import comlad

model = {"weights": np.zeros(2, np.float32)}
loader = SimpleNamespace(dataset=[0])
optimizer = None

def train_one_epoch(model, loader, optimizer):
    model["weights"] += 1

"""


def frontier_accuracy(method: str) -> float:
    """The worst-case accuracy of a method on digits."""
    tables = read_page("lab/studies/frontier/tables.md")
    return float(re.findall(rf"\| {re.escape(method)} \| ([\d.]+) ± ", tables)[0])


def test_states_the_accuracies_under_the_strongest_attacks() -> None:
    assert f"Our preset keeps {frontier_accuracy('Low-bandwidth preset'):.0%} " in README
    assert f"takes Com-LAD to {frontier_accuracy('Com-LAD, load 3'):.0%} " in README


def test_states_the_speed_ups_of_the_defenses_with_local_training() -> None:
    page = read_page("lab/studies/time-to-quality/README.md")
    rows = re.findall(r"(?m)^\| (?!low-bandwidth)[^|]+ \| (\S+) ± \S+ \| (\S+) ± ", page)
    unattacked = [float(speed_up) for speed_up, _ in rows]
    attacked = [float(speed_up) for _, speed_up in rows]

    assert f"{min(unattacked):.1f} to {max(unattacked):.1f}× as fast" in README
    assert f"between {min(attacked):.1f} and {max(attacked):.1f}×" in README


@pytest.mark.long
@pytest.mark.parametrize(
    ("label", "method"),
    [
        ("Plain averaging", "no defense (mean)"),
        ("Com-LAD", "Com-LAD (paper), load 3"),
        ("Byz-DM21", "Byz-DM21"),
        ("low-bandwidth", "low-bandwidth, load 3"),
    ],
)
def test_shows_the_results_of_the_demo(label: str, method: str) -> None:
    plain_text = re.sub(r"[*,]", "", README)
    ((percent, payload),) = re.findall(rf"{label}.* \| (\d+)% \| (\d+) B", plain_text)
    variants = {str(variant): variant for variant in read_study(study_file("demo")).variants()}

    run = comlad.run(variants[method].tables, progress=False)

    per_round = run.summary["traffic"]["per_round"]
    measured = sum(per_round[way]["payload"]["median"] for way in ("up", "down"))
    assert measured == pytest.approx(int(payload), rel=0.01)
    assert 100 * run.metrics["accuracy"] == pytest.approx(int(percent), abs=1)


@pytest.mark.long
def test_the_wrapped_loop_trains_after_init(tmp_path: Path) -> None:
    (loop,) = code_blocks(README, "python")
    (tmp_path / "train.py").write_text(BEFORE_THE_LOOP + loop)

    run_script("comlad init train.py\ncomlad run experiment.toml --set rounds=3", tmp_path)

    assert np.load(tmp_path / "out/train/model.npy").tolist() == [3, 3]  # each epoch adds 1
