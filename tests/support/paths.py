"""The folders of the repository that tests read."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
TESTS = ROOT / "tests"
SCRIPTS = TESTS / "support/scripts"  # stands in for a user's code
RECORDED_RESULTS = TESTS / "support/recorded"
