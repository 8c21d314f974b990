"""The code and the numbers in the README; integration/test_tutorial.py runs its commands."""

import re

import pytest
from support.document_text import code_blocks, read_page
from support.example_copies import EXAMPLES

import comlad

README = read_page("README.md")
DIGITS = EXAMPLES / "digits"


def number_before(text: str) -> float:
    (number,) = re.findall(rf"([\d.]+){re.escape(text)}", README)
    return float(number)


def frontier_result(method: str) -> tuple[float, float]:
    """The worst-case accuracy of a method on digits, and its payload in kB."""
    tables = read_page("lab/studies/frontier/tables.md")
    row = rf"\| {re.escape(method)} \| ([\d.]+) ± .* \| ([\d.]+) kB \|"
    accuracy, kilobytes = re.findall(row, tables)[0]
    return float(accuracy), float(kilobytes)


def test_shows_the_whole_file_of_the_custom_attack() -> None:
    assert code_blocks(README, "python") == [(DIGITS / "my_attacks.py").read_text("utf-8")]


def test_describes_the_picture_with_the_results_of_its_study() -> None:
    methods = ["Low-bandwidth preset", "Dense LAD, tuned", "Com-LAD (paper)"]
    results = [frontier_result(method) for method in methods]
    (_, ours), (_, baseline), _ = results
    (setup,) = re.findall(
        r"Digits, softmax regression \| ([\d.]+) kB", read_page("docs/results/frontier.md")
    )

    for accuracy, kilobytes in results:
        assert f"{accuracy:.2f} with {kilobytes:.0f} kB" in README
    assert number_before(" of the payload") == int(baseline / ours)
    assert number_before("× if") == round((baseline + float(setup)) / (ours + float(setup)))


def test_states_the_speed_ups_of_the_defenses_with_local_training() -> None:
    page = read_page("docs/results/time-to-quality.md")
    rows = re.findall(r"(?m)^\| (?!low-bandwidth)[^|]+ \| (\S+) ± \S+ \| (\S+) ± ", page)
    unattacked = [float(speed_up) for speed_up, _ in rows]
    attacked = [float(speed_up) for _, speed_up in rows]

    assert f"{min(unattacked):.1f} to {max(unattacked):.1f}× as fast" in README
    assert f"between {min(attacked):.1f} and {max(attacked):.1f}×" in README


@pytest.mark.long
def test_states_the_accuracy_under_the_custom_attack() -> None:
    (kind,) = re.findall(r"--set attack\.kind=(\S+)", README)

    run = comlad.run(DIGITS / "digits.toml", {"attack.kind": kind}, progress=False)

    assert 100 * run.metrics["accuracy"] == pytest.approx(number_before("% accuracy"), abs=1)


@pytest.mark.long
@pytest.mark.parametrize("name", ["digits", "low-bandwidth"])
def test_shows_the_payload_per_device_and_round(name: str) -> None:
    (table,) = code_blocks(README, "text")
    (shown,) = re.findall(rf"(?m)^{name} +up +(\S+).*\n +down +(\S+)", table.replace(",", ""))

    run = comlad.run(DIGITS / f"{name}.toml", progress=False)

    per_round = run.summary["traffic"]["per_round"]
    measured = [per_round[way]["payload"]["median"] for way in ("up", "down")]
    assert measured == pytest.approx([float(cell) for cell in shown], rel=0.01)
