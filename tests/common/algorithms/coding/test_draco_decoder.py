import numpy as np
import pytest
from support.samples import fresh_rng

from comlad.algorithms.coding._draco_decoder import dense_neighborhoods, is_nearly_codeword
from comlad.algorithms.coding._reed_solomon import reed_solomon_code


@pytest.mark.parametrize(
    ("located", "erased", "between", "around"),
    [
        ([], [], [], []),
        ([3, 11], [], [], []),  # needs two located rows for each row between
        ([3, 5], [], [4], [3, 5]),
        ([3, 5, 12], [], [4], [3, 5]),
        ([1, 2, 4, 5], [], [0, 3], [1, 2, 4, 5]),
        ([0, 19], [], [1], [0, 19]),  # the last row is next to the first
        ([3, 6], [5], [4], [3, 6]),
        ([3], [4, 5], [], []),
    ],
)
def test_finds_rows_between_densely_located_ones(
    located: list[int], erased: list[int], between: list[int], around: list[int]
) -> None:
    excluded = np.array(sorted(located + erased), np.intp)

    result = dense_neighborhoods(20, excluded, np.array(located, np.intp))

    assert [rows.tolist() for rows in result] == [between, around]


class TestIsNearlyCodeword:
    CODE = reed_solomon_code(30, 13)

    def test_finds_a_missing_row(self) -> None:
        # The only codeword that is zero outside 13 rows, five of which are then set to zero.
        support = np.arange(0, 26, 2)
        codeword = np.zeros((30, 1), np.complex128)
        codeword[support, 0] = np.linalg.svd(self.CODE.checks[:, support])[2][-1].conj()
        errors = codeword.copy()
        all_but_one = np.array([8, 10, 14, 16])
        errors[[8, 10, 12, 14, 16]] = 0

        assert np.abs(self.CODE.checks @ codeword).max() < 1e-12
        assert is_nearly_codeword(self.CODE, errors, all_but_one, 5)
        assert not is_nearly_codeword(self.CODE, errors, all_but_one, 4)

    def test_is_false_for_random_errors(self) -> None:
        errors = np.zeros((30, 1), np.complex128)
        errors[[2, 9, 11, 20], 0] = fresh_rng().normal(size=4)

        assert not is_nearly_codeword(self.CODE, errors, np.array([10]), 6)
