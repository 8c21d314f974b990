"""The modeled figures for GPUs follow from the measured CPU times and the published step times."""

import re

from support.document_text import read_page

STUDY = read_page("studies/performance/README.md")
ROWS = re.findall(r"^\| (.+) \| ([\d.]+) \| (\d+)% to (\d+)% \| (\d+) to (\d+) \|$", STUDY, re.M)
# In ns per parameter and step.
FAST_STEP = 0.62
SLOW_STEP = 1.09


def test_the_step_times_are_those_of_tinyllama_and_nanogpt() -> None:
    assert f"{16_384 / 24_000 / 1.1:.2f} ns per parameter" in STUDY
    assert f"{135 / 124:.2f} ns per parameter" in STUDY


def test_the_table_follows_from_the_cpu_times() -> None:
    assert len(ROWS) == 4
    for _, cpu_time, *figures in ROWS:
        overhead = float(cpu_time)
        shares = [100 * 30 * step / (30 * step + overhead) for step in (FAST_STEP, SLOW_STEP)]
        # A share of 90% means nine times as much training as overhead.
        steps = [9 * overhead / step for step in (SLOW_STEP, FAST_STEP)]

        assert list(map(int, figures)) == [round(figure) for figure in (*shares, *steps)]


def test_the_guide_gives_the_range_of_steps_for_adamw() -> None:
    steps = [int(count) for row in ROWS if "AdamW" in row[0] for count in row[-2:]]

    guide = read_page("docs/guides/large-models.md")

    assert f"90% with {round(min(steps), -1)} to {round(max(steps), -1)}" in guide
