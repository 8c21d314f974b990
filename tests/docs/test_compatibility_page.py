from pathlib import Path

from docs.site import compatibility


def test_is_generated_from_the_current_table() -> None:
    committed = Path(__file__).parents[2] / "docs/reference/compatibility.md"

    assert committed.read_text("utf-8") == compatibility.page()
