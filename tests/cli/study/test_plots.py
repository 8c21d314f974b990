"""The figures of a study."""

from dataclasses import replace
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from matplotlib.axes import Axes
from matplotlib.text import Text
from support.study_samples import AXES, made_up, result, study_of

from comlad_cli.study import plots
from comlad_cli.study.cells import Cells
from comlad_cli.study.curves import draw_curves
from comlad_cli.study.report import StudyReport
from comlad_cli.study.result_tables import conditions


@pytest.mark.parametrize(
    ("losses", "labels"),
    [
        pytest.param(
            [2.4, 1.1], ["1.2", "1.4", "1.6", "1.8", "2", "2.2", "2.4"], marks=pytest.mark.long
        ),
        ([5.0, 0.2], ["0.2", "0.5", "1", "2", "5"]),
        pytest.param(
            [10.0, 1e-6],
            ["10", "1", "0.1", "0.01", "0.001", "0.0001", "10⁻⁵", "10⁻⁶"],
            marks=pytest.mark.long,
        ),
    ],
)
def test_a_loss_has_readable_numbers(
    losses: list[float], labels: list[str], tmp_path: Path
) -> None:
    results = made_up(study_of(tmp_path, AXES), lambda *_: result(loss=losses))

    figure = draw_curves(results, "loss", [])

    figure.canvas.draw()
    axes = figure.axes[0]
    low, high = axes.get_ylim()
    ticks = zip(axes.get_yticks(), axes.get_yticklabels(), strict=True)
    assert {text.get_text() for value, text in ticks if low <= value <= high} == {*labels}


@pytest.mark.long
def test_titles_of_panels_do_not_cover_the_panel_above(tmp_path: Path) -> None:
    axes = f'{AXES}[axis.attack]\n"ALIE" = {{}}\n"IPM" = {{}}\n'
    study = study_of(tmp_path, axes)
    results = made_up(study, lambda *_: result(loss=[9, 1]))

    figure = plots.draw_heat_map(Cells(results, study.tables[0]))

    figure.canvas.draw()
    above, below = figure.axes
    (title,) = below.findobj(
        lambda artist: isinstance(artist, Text) and artist.get_text() == "median"
    )
    assert title.get_window_extent().y1 < above.get_window_extent().y0


def test_points_have_their_standard_errors(tmp_path: Path) -> None:
    study = study_of(tmp_path, AXES)
    losses = iter([1.0, 3.0, 5.0, 7.0] * 10)
    results = made_up(study, lambda *_: result(loss=[9, next(losses)]))
    cells = Cells(results, study.tables[0])

    figure = plots.draw_points(cells)

    for axes, column in zip(figure.axes, cells.columns, strict=True):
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
    sizes = {"mean": 1, "median": 2}  # with equal bytes, the figure would omit their panel
    results = made_up(
        study, lambda rule, *_: replace(run, uplink=[0, 1000, sizes[rule] * next(ends)])
    )

    figure = draw_curves(results, "loss", [])

    assert np.asarray(figure.axes[1].lines[0].get_ydata())[-1] == pytest.approx(1, abs=0.01)


def test_a_narrow_range_of_accuracies_has_several_ticks(tmp_path: Path) -> None:
    accuracies = count(0.7, 0.002)
    study = study_of(tmp_path, f'{AXES}\n[table]\nvalue = "accuracy"')
    results = made_up(study, lambda *_: result(loss=[9, 1], accuracy=[0.1, next(accuracies)]))

    figure = plots.draw_points(Cells(results, study.tables[0]))

    for axes in figure.axes:
        low, high = axes.get_xlim()
        assert sum(low <= tick <= high for tick in axes.get_xticks()) >= 2


@pytest.mark.parametrize(
    ("name", "table", "metric"),
    [
        pytest.param(
            "heatmap", "", "Loss after 1 rounds: mean over 2 seeds.", marks=pytest.mark.long
        ),
        pytest.param(
            "points",
            'form = "points"',
            "Loss after 1 rounds: mean ± standard error over 2 seeds.",
            marks=pytest.mark.long,
        ),
        ("curves", "", "Loss during training: mean over 2 seeds."),
        pytest.param(
            "bytes",
            "",
            "Bytes per device, in both directions: mean over 2 seeds, without SSH overhead.",
            marks=pytest.mark.long,
        ),
    ],
)
def test_names_its_metric_and_conditions_above_the_panels(
    name: str, table: str, metric: str, tmp_path: Path
) -> None:
    study = study_of(tmp_path, f"{AXES}[table]\n{table}", title="Two rules", engine="processes")

    figure = StudyReport(made_up(study, lambda *_: result(loss=[9, 1]))).figure(name)

    caption, title = figure.texts
    text = " ".join(caption.get_text().split())
    assert title.get_text() == "Two rules"
    assert text.startswith(metric)
    assert text.endswith("Problem least-squares, 6 devices, 1 Byzantine, attack sign-flip.")
    assert title.get_window_extent().y0 >= caption.get_window_extent().y1
    assert all(
        caption.get_window_extent().y0 > box.y1
        for box in map(Axes.get_tightbbox, figure.axes)
        if box
    )


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        ("a.devices.byzantine = 0", "Problem least-squares, 6 devices, 0 Byzantine"),
        (
            'a.devices.byzantine = [1, 4]\nb.attack.kind = "alie"',
            "Problem least-squares, 6 devices, 2 or 1 Byzantine, attack sign-flip or alie",
        ),
        ('every = "attacks"', "Problem least-squares, 6 devices, 1 Byzantine"),
        (
            "a.devices.count = 4\nb.devices.count = 5\nc.devices.count = 6",
            "Problem least-squares, 1 Byzantine, attack sign-flip",
        ),
        (
            'a.problem = { kind = "softmax-regression", split = "label" }',
            "Problem softmax-regression, data digits, label split, 6 devices, 1 Byzantine, "
            "attack sign-flip",
        ),
    ],
)
def test_conditions_follow_the_axes(labels: str, expected: str, tmp_path: Path) -> None:
    assert conditions(study_of(tmp_path, f"[axis.case]\n{labels}")) == expected


def test_runs_that_start_at_different_losses_are_drawn_relative_to_them(tmp_path: Path) -> None:
    results = made_up(study_of(tmp_path), lambda seed: result(loss=[4 + 4 * seed, 1 + seed]))

    axes = draw_curves(results, "loss", []).axes[0]

    # Both seeds end at a quarter of their initial loss.
    assert np.asarray(axes.lines[0].get_ydata()).tolist() == [1, 0.25]
