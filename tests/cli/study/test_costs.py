"""The bytes of both directions, the setup bytes and the times in a study's report."""

from dataclasses import replace
from pathlib import Path

import pytest
from support.study_samples import figures, made_up, result, study_of

from comlad_cli.study.cells import Cells
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.plots import draw_traffic
from comlad_cli.study.result_tables import caption, study_table, traffic_table
from comlad_cli.study.run_result import RunResult
from comlad_server.ledger.figures import Figure

METHODS = '[axis.method]\n"dense" = {}\n"small" = {}\n'


def run_with(up: int, down: int, setup: dict[str, float]) -> RunResult:
    """Two rounds of ten devices with 100 parameters, and this payload per round and device."""
    counts = {
        direction: {"payload": 20 * size, "message": 20 * size + 100, "tcp": 20 * size + 200}
        for direction, size in (("up", up), ("down", down))
    }
    per_round = {
        direction: figures(payload=size, message=size + 5, tcp=size + 10)
        for direction, size in (("up", up), ("down", down))
    }
    return replace(
        result(loss=[9, 5, 1]),
        bytes=counts,
        round_bytes=per_round,
        traffic=[rounds * (10 * (up + down) + 200) for rounds in range(3)],
        bits=(8 * up / 100,) * 2,
        setup_bytes={way: figures(payload=0, message=0, tcp=size) for way, size in setup.items()},
    )


def results_with(directory: Path, value: str, *, has_setup: bool = True) -> StudyResults:
    runs = {
        "dense": run_with(400, 400, {"up": 500, "down": 70_000} if has_setup else {}),
        "small": run_with(10, 30, {"up": 500, "down": 69_500} if has_setup else {}),
    }
    study = study_of(directory, f"{METHODS}[table]\nvalue = {value}", seeds=1)
    return made_up(study, lambda method, _: runs[method])


def cells_of(results: StudyResults) -> Cells:
    return Cells(results, results.study.tables[0])


def test_compares_both_directions_with_float32(tmp_path: Path) -> None:
    value = '["bytes_up", "bytes_down", "saving", "two_way_saving", "setup_bytes"]'

    table = study_table(cells_of(results_with(tmp_path, value)), lambda text: f"*{text}")

    # 100 float32 values take 400 B, so "small" saves 400 / 10 on uploads and 800 / 40 overall.
    # The setup is the sum of both directions.
    assert table.rows == [
        ["dense", "400 B", "400 B", "1", "1.0×", "70.5 kB"],
        ["small", "*10 B", "*30 B", "*40", "*20.0×", "70.0 kB"],
    ]


@pytest.mark.parametrize("value", ['"saving"', '"two_way_saving"'])
def test_a_table_of_savings_says_that_it_excludes_the_setup(tmp_path: Path, value: str) -> None:
    cells = cells_of(results_with(tmp_path, value, has_setup=True))

    assert "Savings exclude the setup" in caption(cells)


@pytest.mark.parametrize(
    ("has_setup", "totals"),
    [
        # Two rounds of all devices take 16,400 B and 1,200 B. Ten setups take about 700,000 B.
        (True, [721_400, 701_200]),
        (False, [16_400, 1200]),
    ],
)
def test_the_traffic_until_a_target_includes_the_setup(
    tmp_path: Path, has_setup: bool, totals: list[int]
) -> None:
    table = '"loss"\ntarget = 1.0\nat = "traffic"'

    cells = cells_of(results_with(tmp_path, table, has_setup=has_setup))

    assert [row["loss"].mean for row in cells.table.values()] == totals
    assert "tcp layer. It includes the first model, and the rest of the setup if" in caption(cells)


def test_the_setup_has_packet_headers_if_the_traffic_has_them() -> None:
    per_round = figures(payload=10, message=15, tcp=20, link=60)
    setup = figures(payload=400, message=400, tcp=1000, link=1100)
    run = replace(
        result(loss=[9, 1]),
        round_bytes={"up": per_round, "down": per_round},
        setup_bytes={"up": setup, "down": setup},
    )

    # The curve has the 800 B of messages. Ten devices add the other 1,200 B, with 10% of headers.
    assert run.axis("traffic")[0] == pytest.approx(13_200)


def test_the_traffic_table_has_the_setup_bytes(tmp_path: Path) -> None:
    table, _ = traffic_table(results_with(tmp_path, '"loss"'))

    assert table.columns[-1] == "setup"
    assert [row[-1] for row in table.rows] == ["500 B", "70.0 kB", "500 B", "69.5 kB"]


@pytest.mark.parametrize(("is_estimate", "median"), [(False, "105"), (True, "~105")])
def test_the_traffic_table_has_the_range_and_marks_an_estimate(
    tmp_path: Path, is_estimate: bool, median: str
) -> None:
    by_seed = [Figure(104, 103, 110), Figure(106, 105, 1025, is_estimate)]

    def outcome(_: str, seed: int) -> RunResult:
        run = run_with(10, 30, {})
        up = {**run.round_bytes["up"], "tcp": by_seed[seed]}
        return replace(run, round_bytes={**run.round_bytes, "up": up})

    table, text = traffic_table(made_up(study_of(tmp_path, METHODS, seeds=2), outcome))

    # The medians are averaged over the seeds, and the range covers both seeds.
    assert table.columns[2:] == ["payload", "message", "tcp", "range", "setup"]
    assert table.rows[0] == ["dense", "up", "10.0", "15.0", median, "103–1,025", "–"]
    assert table.rows[1] == ["", "down", "30.0", "35.0", "40.0", "", "–"]
    assert ("~ estimated" in text) == is_estimate


def test_the_traffic_table_states_the_uploads_to_hosts(tmp_path: Path) -> None:
    results = results_with(tmp_path, '"loss"')

    _, local = traffic_table(results)
    _, on_hosts = traffic_table(replace(results, uploaded_bytes=759_000_000))

    assert "hosts" not in local
    assert "the hosts also received 759 MB" in on_hosts


@pytest.mark.parametrize("has_setup", [True, False])
def test_the_figure_labels_the_saving_and_the_setup(tmp_path: Path, has_setup: bool) -> None:
    per_round, whole_run = draw_traffic(results_with(tmp_path, '"loss"', has_setup=has_setup)).axes

    labels = [text.get_text() for text in per_round.texts]
    assert labels == ["800 B: 100% of float32", "40 B: 5% of float32"]
    # "small" has 400 + 800 TCP bytes, divided among 10 devices.
    assert whole_run.texts[1].get_text() == ("120 B + 70.0 kB" if has_setup else "120 B")


def test_the_figure_divides_a_whole_run_among_all_sampled_devices(tmp_path: Path) -> None:
    sampled = replace(run_with(10, 30, {"up": 500, "down": 69_500}), members=40)
    study = study_of(tmp_path, METHODS, seeds=1)

    _, whole_run = draw_traffic(made_up(study, lambda *_: sampled)).axes

    assert whole_run.texts[0].get_text() == "30 B + 70.0 kB"  # 1,200 TCP bytes / 40 devices


@pytest.mark.parametrize("table", ['value = "seconds"', 'target = 1.0\nat = "seconds"'])
@pytest.mark.parametrize(
    ("small", "is_simulated", "is_best"),
    [
        ([1.0], False, False),
        ([1.0], True, True),
        ([4.0, 5.5, 4.9], False, False),
        ([4.0, 5.5, 4.9, 5.2, 4.6], False, False),
        ([1.0, 1.2, 1.1], False, True),
    ],
)
def test_a_measured_time_is_best_only_beyond_noise(
    tmp_path: Path, table: str, small: list[float], is_simulated: bool, is_best: bool
) -> None:
    def outcome(method: str, seed: int) -> RunResult:
        seconds = small[seed] if method == "small" else 5.0
        return replace(result(loss=[9, 1]), seconds=[0, seconds], is_simulated=is_simulated)

    study = study_of(tmp_path, f"{METHODS}[table]\n{table}", seeds=len(small))

    cells = cells_of(made_up(study, outcome))

    marks = [cell.is_best for row in cells.table.values() for cell in row.values()]
    assert marks == [False, is_best]
