import pytest
from support.tools.paper_table import TABLE, measure

pytestmark = pytest.mark.central


@pytest.mark.long  # 3000 rounds
def test_com_lad_reaches_the_reference_loss() -> None:
    # The row that uses every stage; tools/paper_table.py compares all of them.
    name = "compressed nnm + trimmed mean, d=3"
    *_, expected = TABLE[name]

    assert measure(name, seed=0) == pytest.approx(expected[0], rel=0.01)
