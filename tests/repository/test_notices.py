"""The codes of warnings are a public interface: users' alerts depend on them."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_no_published_code_disappears() -> None:
    """A new code need not be listed."""
    published = Path(__file__).with_name("notice_codes.txt").read_text("utf-8").split()

    current = set()
    for file in ROOT.glob("*/comlad*/**/*.py"):
        current.update(re.findall(r'(?:Notice\(\s*|_CODE = )"([\w-]+)"', file.read_text("utf-8")))

    assert [code for code in published if code not in current] == []
