"""Comparisons of losses."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from support.study_samples import made_up, result, study_of

from comlad_lab.study import Claim
from comlad_lab.study.shipped.lad import Losses


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path


def losses(directory: Path, **curves: Sequence[float]) -> Losses:
    """Curves by method, with one seed."""
    axis = "[axis.method]\n" + "".join(f"{name} = {{}}\n" for name in curves)
    study = study_of(directory, axis, seeds=1)
    return Losses(made_up(study, lambda name, _: result(loss=curves[name])))


def test_compares_final_losses(directory: Path) -> None:
    found = losses(directory, a=[8, 1, 2], b=[8, 3, 4]).below("a", "b")

    assert (found.what, found.mean, found.holds) == ("a / b", 0.5, True)


@pytest.mark.parametrize(("loss", "holds"), [(4.1, True), (4.3, False)])
def test_allows_a_relative_excess(directory: Path, loss: float, holds: bool) -> None:
    assert losses(directory, a=[8, loss], b=[8, 4]).below("a", "b", factor=1.05).holds is holds


@pytest.mark.parametrize(("loss", "holds"), [(4 + 1e-7, True), (4 - 1e-7, True), (4.1, False)])
def test_compares_losses_for_equality(directory: Path, loss: float, holds: bool) -> None:
    assert losses(directory, a=[8, loss], b=[8, 4]).same("a", "b", 1e-6).holds is holds


@pytest.mark.parametrize(("loss", "missing"), [(4.0, 0.0), (4.4, 0.1), (8.0, 1.0), (3.6, -0.1)])
def test_measures_the_missing_part_of_a_decrease(
    directory: Path, loss: float, missing: float
) -> None:
    found = losses(directory, a=[8, loss], b=[8, 4]).missing_decrease("a", "b", 0.05, "")

    assert found.mean == pytest.approx(missing)
    assert found.holds is (missing < 0.05)


@pytest.mark.parametrize(("loss", "part"), [(4.0, 1.0), (6.0, 0.5), (8.0, 0.0), (9.0, -0.25)])
def test_compares_decreases(directory: Path, loss: float, part: float) -> None:
    found = losses(directory, a=[8, loss], b=[8, 4]).less_decrease("a", "b", 0.8)

    assert found.mean == part
    assert found.holds is (part < 0.8)


def test_fails_if_the_reference_did_not_decrease(directory: Path) -> None:
    found = losses(directory, a=[8, 9], b=[8, 9]).missing_decrease("a", "b", 0.1, "")

    assert np.isnan(found.mean)
    assert not Claim("text", found).holds
