"""The figures of a study."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure
from matplotlib.text import Text
from study_samples import AXES, made_up, result, study_of

from comlad_lab import figures
from comlad_lab.study import _plots
from comlad_lab.study._cells import Cells


@pytest.fixture
def drawn(monkeypatch: pytest.MonkeyPatch) -> list[Figure]:
    """The figures that a test draws."""
    found: list[Figure] = []

    @contextmanager
    def drawing(path: Path, size: tuple[float, float]) -> Iterator[Figure]:
        with figures.drawing(path, size) as figure:
            yield figure
            figure.canvas.draw()
            found.append(figure)

    monkeypatch.setattr(_plots, "drawing", drawing)
    return found


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("losses", "labels"),
    [
        ([2.4, 1.1], ["1.2", "1.4", "1.6", "1.8", "2", "2.2", "2.4"]),
        ([5.0, 0.2], ["0.2", "0.5", "1", "2", "5"]),
        ([10.0, 1e-6], ["10", "1", "0.1", "0.01", "0.001", "0.0001", "10⁻⁵", "10⁻⁶"]),
    ],
)
def test_a_loss_has_readable_numbers(
    losses: list[float], labels: list[str], drawn: list[Figure], tmp_path: Path
) -> None:
    results = made_up(study_of(tmp_path, AXES), lambda *_: result(loss=losses))

    _plots.draw_curves(tmp_path / "curves.png", results, "loss", None)

    axes = drawn[0].axes[0]
    low, high = axes.get_ylim()
    ticks = zip(axes.get_yticks(), axes.get_yticklabels(), strict=True)
    assert {text.get_text() for value, text in ticks if low <= value <= high} == {*labels}


def test_titles_of_panels_do_not_cover_the_panel_above(drawn: list[Figure], tmp_path: Path) -> None:
    axes = f'{AXES}[axis.attack]\n"ALIE" = {{}}\n"IPM" = {{}}\n'
    study = study_of(tmp_path, axes)
    results = made_up(study, lambda *_: result(loss=[9, 1]))

    _plots.draw_heat_map(tmp_path / "heatmap.png", Cells(results, study.tables[0]))

    above, below = drawn[0].axes
    (title,) = below.findobj(
        lambda artist: isinstance(artist, Text) and artist.get_text() == "median"
    )
    assert title.get_window_extent().y1 < above.get_window_extent().y0


def test_points_have_their_standard_errors(drawn: list[Figure], tmp_path: Path) -> None:
    study = study_of(tmp_path, AXES)
    losses = iter([1.0, 3.0, 5.0, 7.0] * 10)
    results = made_up(study, lambda *_: result(loss=[9, next(losses)]))
    cells = Cells(results, study.tables[0])

    _plots.draw_points(tmp_path / "points.png", cells)

    for axes, column in zip(drawn[0].axes, cells.columns, strict=True):
        bars = [tuple(container) for container in axes.containers]
        assert len(bars) == len(cells.table)
        for y, ((point, _, (bar,)), row) in enumerate(zip(bars, cells.table.values(), strict=True)):
            cell = row[column]
            assert point.get_xydata().tolist() == [[cell.mean, y]]
            (line,) = bar.get_segments()
            assert line[1][0] - line[0][0] == pytest.approx(2 * cell.error)


def test_a_curve_keeps_its_end_if_seeds_differ_by_a_byte(tmp_path: Path) -> None:
    ends = count(2000, -1)
    run = result(loss=[9, 5, 1])
    study = study_of(tmp_path, AXES)
    results = made_up(study, lambda *_: replace(run, uplink=[0, 1000, next(ends)]))

    figure = _plots.draw_curves(None, results, "loss", None)

    assert np.asarray(figure.axes[1].lines[0].get_ydata())[-1] == pytest.approx(1, abs=0.01)


def test_a_narrow_range_of_accuracies_has_several_ticks(tmp_path: Path) -> None:
    accuracies = count(0.7, 0.002)
    study = study_of(tmp_path, f'{AXES}\n[table]\nvalue = "accuracy"')
    results = made_up(study, lambda *_: result(loss=[9, 1], accuracy=[0.1, next(accuracies)]))

    figure = _plots.draw_points(None, Cells(results, study.tables[0]))

    for axes in figure.axes:
        low, high = axes.get_xlim()
        assert sum(low <= tick <= high for tick in axes.get_xticks()) >= 2
