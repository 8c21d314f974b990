import pytest

from comlad_lab.study.shipped.fig2_fig3 import TheoryFigure, fig2, fig3, rows

FIGURE_2 = {
    0: 224.9801116011,
    0.5: 799.1726941344,
    5: 2474.1786928899,
}
FIGURE_3 = {
    1: 1788.7512274640,
    20: 398.1203293127,
    100: 174.5323421648,
}


@pytest.mark.parametrize(
    ("figure", "column", "expected"),
    [(fig2(), "delta", FIGURE_2), (fig3(), "load", FIGURE_3)],
    ids=["fig2", "fig3"],
)
def test_has_the_numbers_of_the_formula(
    figure: TheoryFigure, column: str, expected: dict[float, float]
) -> None:
    found = {row[column]: row["error"] for row in rows(figure)}

    for value, error in expected.items():
        assert found[value] == pytest.approx(error, abs=1e-9)


@pytest.mark.parametrize("figure", [fig2(), fig3()], ids=["fig2", "fig3"])
def test_confirms_the_claims_of_the_paper(figure: TheoryFigure) -> None:
    assert [fact.claim for fact in figure.facts if not fact.holds] == []


def test_says_where_the_theorem_applies() -> None:
    assert [row["delta"] for row in rows(fig2()) if row["theorem_applies"]] == [0]
    assert not any(row["theorem_applies"] for row in rows(fig3()))
    assert "for δ below 0.00312" in fig2().remarks[0]
    assert "0 of the 100 points" in fig3().remarks[0]
