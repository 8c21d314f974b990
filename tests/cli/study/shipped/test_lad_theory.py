"""The bounds against the values of Figs. 2 and 3, computed with another program."""

import numpy as np
import pytest
from support.samples import fresh_rng

from comlad_cli.study.shipped.calculation import Calculation
from comlad_cli.study.shipped.lad_theory import Bounds, coverage_imbalance, fig2, fig3

FIG_2 = {
    0.0: 224.9801116011,
    0.5: 799.1726941344,
    1.0: 1117.0499458015,
    1.5: 1362.7161778708,
    2.0: 1570.4165435994,
    2.5: 1753.6898405477,
    3.0: 1919.5446330026,
    3.5: 2072.1672715968,
    4.0: 2214.2953946312,
    4.5: 2347.8355666994,
    5.0: 2474.1786928899,
    10.0: 3494.8329045580,
}
# d: κ1, κ2, (33)
FIG_3 = {
    1: (209.2307692, 0.02052307692, 1788.7512274640),
    5: (41.7964258, 0.004102874903, 799.1726941344),
    10: (20.86713287, 0.00205034965, 564.4096709380),
    20: (10.4024864, 0.001024087024, 398.1203293127),
    50: (4.123698524, 0.0004083294483, 249.9350623816),
    100: (2.030769231, 0.0002030769231, 174.5323421648),
}
LAD = {
    1: 513.5526,
    3: 293.4895,
    4: 252.8558,
    5: 224.9801,
    10: 154.8419,
    20: 103.2280,
    50: 51.6140,
    99: 5.1874,
    100: 0.0,
}


def paper(load: int = 5, delta: float = 0.0) -> Bounds:
    return Bounds(100, 65, load, 1.5, delta=delta)


class TestFigures:
    @pytest.mark.parametrize(("delta", "error"), FIG_2.items())
    def test_2_has_these_values(self, delta: float, error: float) -> None:
        assert paper(delta=delta).error_order() == pytest.approx(error, rel=1e-12)

    @pytest.mark.parametrize(("load", "row"), FIG_3.items())
    def test_3_has_these_values(self, load: int, row: tuple[float, float, float]) -> None:
        bounds = paper(load, 0.5)

        assert bounds.constants == pytest.approx(row[:2], rel=1e-9)
        assert bounds.error_order() == pytest.approx(row[2], rel=1e-12)

    @pytest.mark.parametrize(("load", "error"), LAD.items())
    def test_have_these_values_without_compression(self, load: int, error: float) -> None:
        assert paper(load).error_order() == pytest.approx(error, abs=5e-5)


def test_lemma_1_agrees_with_random_tasks() -> None:
    n = 12
    honest = 7
    d = 4
    rng = fresh_rng(7)
    matrix = np.zeros((n, n))
    for row in range(n):
        matrix[row, (row + np.arange(d)) % n] = 1

    coverages = [matrix[rng.permutation(n)[:honest]].mean(axis=0) / d for _ in range(3000)]

    squares = ((np.array(coverages) - 1 / n) ** 2).sum(axis=1)
    standard_error = squares.std() / np.sqrt(len(squares))
    assert abs(squares.mean() - coverage_imbalance(n, honest, d)) < 4 * standard_error


class TestConstants:
    def test_agree_with_their_definitions(self) -> None:
        # N = 4, H = 3, d = 2, δ = 1, β = 2: A = 2 / 72 and (1/H + 1) 4δ/d = 8/3.
        constants = Bounds(4, 3, 2, 1.0, beta=2.0, delta=1.0).constants

        assert constants == pytest.approx(
            (
                4 * 4 * 8 / 3 + 4 * 4 * 2 * 4 / (2 * 3 * 3),
                (8 / 3 + 4 * 2 / 72) / 4,
            )
        )


class TestTheorem1:
    @pytest.mark.parametrize("delta", [delta for delta in FIG_2 if delta])
    def test_does_not_apply_in_fig_2_with_compression(self, delta: float) -> None:
        assert not paper(delta=delta).applies

    @pytest.mark.parametrize("load", FIG_3)
    def test_does_not_apply_in_fig_3(self, load: int) -> None:
        assert not paper(load, 0.5).applies

    # The theorem requires N²κκ2 < 1. The left side is 1.06 at d = 3 and 0.78 at d = 4.
    @pytest.mark.parametrize(("load", "applies"), [(3, False), (4, True), (100, True)])
    def test_applies_from_a_load_of_4(self, load: int, applies: bool) -> None:
        assert paper(load).applies is applies

    def test_applies_only_with_little_compression_at_full_load(self) -> None:
        # κκ2 < 1/N² is δ < N / (4κN(1 + 1/H)) at d = N.
        limit = 1 / (4 * 1.5 * (1 + 1 / 65))

        assert paper(100, 0.99 * limit).applies
        assert not paper(100, 1.01 * limit).applies


class TestSimplifiedError:
    # Equation (35) with the paper's setting: √(1.5 × (100 − d) × 100 / (d × 65 × 35)).
    @pytest.mark.parametrize(
        ("load", "error"), [(1, 2.5549), (2, 1.7974), (3, 1.4601), (5, 1.1193), (20, 0.5136)]
    )
    def test_has_these_values(self, load: int, error: float) -> None:
        assert paper(load).simplified_error() == pytest.approx(error, abs=5e-5)

    def test_is_below_the_baseline_from_the_threshold_on(self) -> None:
        # The threshold is N² / (κH(N − H) + N) = 10,000 / 3,512.5. The baseline is β²κ.
        assert paper().smallest_useful_load() == pytest.approx(2.847, abs=5e-4)
        assert paper(2).simplified_error() > paper().baseline_error() == 1.5
        assert paper(3).simplified_error() < 1.5

    def test_is_0_if_every_device_computes_all_subsets(self) -> None:
        assert paper(100).simplified_error() == 0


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


@pytest.fixture(scope="module")
def figures() -> dict[str, Calculation]:
    return {"delta": fig2(), "load": fig3()}


@pytest.mark.long
class TestReports:
    @pytest.mark.parametrize(("column", "expected"), [("delta", FIGURE_2), ("load", FIGURE_3)])
    def test_have_the_numbers_of_the_formula(
        self, figures: dict[str, Calculation], column: str, expected: dict[float, float]
    ) -> None:
        found = {row[column]: row["error"] for row in figures[column].rows}

        for value, error in expected.items():
            assert found[value] == pytest.approx(error, abs=1e-9)

    def test_confirm_the_claims_of_the_paper(self, figures: dict[str, Calculation]) -> None:
        findings = [finding for figure in figures.values() for finding in figure.findings]

        assert [finding.statement for finding in findings if not finding.holds] == []

    def test_say_where_the_theorem_applies(self, figures: dict[str, Calculation]) -> None:
        assert [row["delta"] for row in figures["delta"].rows if row["theorem_applies"]] == [0]
        assert not any(row["theorem_applies"] for row in figures["load"].rows)
        # δ = 0.00312 solves κκ2 = 1/N² at d = 5.
        assert "for δ below 0.00312" in figures["delta"].page()
        assert "0 of the 100 points" in figures["load"].page()
