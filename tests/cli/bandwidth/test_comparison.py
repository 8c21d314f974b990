"""The table and the savings of a measurement, for synthetic runs."""

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from support.cluster import SMALL, write_experiment_file
from support.study_samples import figures, made_up, result

from comlad_cli import main as cli
from comlad_cli.study.run_result import RunResult

Compare = Callable[..., str]
RISING = [0.1, 0.5, 0.7, 0.8, 0.9]
DEVICES = 10


def run_of(
    size: int, accuracy: Sequence[float] = RISING, *, setup: int = 1000, round_s: float = 1.0
) -> RunResult:
    """A run with 100 parameters, in which a device sends and receives `size` TCP bytes a round."""
    per_round = figures(payload=size - 10, message=size - 5, tcp=size)
    rounds = range(len(accuracy))
    return replace(
        result(accuracy=accuracy, loss=[1 - value for value in accuracy]),
        round_bytes={"up": per_round, "down": per_round},
        setup_bytes={
            "up": figures(payload=0, message=0, tcp=0),
            "down": figures(payload=0, message=0, tcp=setup),
        },
        traffic=[DEVICES * 2 * size * round for round in rounds],
        seconds=[round_s * round for round in rounds],
        bits=(8 * (size - 10) / 100,) * 2,
        verdict="trained",
    )


@pytest.fixture
def compare(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Compare:
    """Returns the output of `comlad bandwidth` if each named method has the given run."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("comlad_cli.study.report.StudyReport.figures", {})  # drawing is slow
    monkeypatch.setattr("comlad_cli.study.report.StudyReport.page", lambda _: "")
    monkeypatch.setattr("comlad_cli.bandwidth.measurement._check_methods", lambda *_, **__: None)

    def output(options: str, **runs: RunResult | Callable[[str], RunResult]) -> str:
        def outcome(*labels: str) -> RunResult:
            *links, method, _seed = labels
            run = runs[method]
            return run(*links) if callable(run) else run

        monkeypatch.setattr(
            "comlad_cli.bandwidth.measurement.complete_study",
            lambda study, *_: made_up(study, outcome),
        )
        files = [str(write_experiment_file(tmp_path, {**SMALL, "name": name})) for name in runs]
        cli.main(["bandwidth", *files, *options.split(), "--out=out"])
        return capsys.readouterr().out

    return output


def row(output: str, method: str) -> str:
    (line,) = [line for line in output.splitlines() if line.startswith(f"{method}  ")]
    return " ".join(line.split()[1:])


def prose(output: str) -> str:
    return " ".join(output.split())


@pytest.mark.parametrize("options", ["--link=dsl --link=lte,loss=0.01", "--hosts=a,b"])
def test_prints_one_table_on_one_screen(compare: Compare, options: str) -> None:
    output = compare(options, dense=run_of(410), small=run_of(20), medium=run_of(100))

    lines = output.splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert sum(line.startswith("──") for line in lines) == 1
    assert lines[0].startswith("TCP bytes")


def test_a_total_includes_the_setup(compare: Compare) -> None:
    output = compare("--link=lte", dense=run_of(410), small=run_of(20))

    # Four rounds of 820 B and of 40 B differ by 20×, but both methods also need 1,000 B of setup.
    assert row(output, "dense") == "4 410 B 410 B 1.00 kB 4.28 kB 4.00 s 0.9000"
    assert row(output, "small") == "4 20 B 20 B 1.00 kB 1.16 kB 4.00 s 0.9000"
    assert "In total, small needs 3.7× fewer bytes including the setup" in prose(output)


def with_download(run: RunResult, size: int) -> RunResult:
    return replace(run, round_bytes={**run.round_bytes, "down": run_of(size).round_bytes["down"]})


def test_compares_every_file_with_the_first(compare: Compare) -> None:
    sparse = with_download(run_of(50), 400)

    output = compare("--loopback", dense=run_of(400), sparse=sparse, wide=run_of(800))

    # The uploads are 400 B and 50 B. With the download, a round has 800 B and 450 B.
    assert (
        "Compared with dense, sparse uploads 8.0× fewer bytes per round. "
        "Upload and download together need 1.8× fewer bytes."
    ) in prose(output)
    assert "Compared with dense, wide uploads 2.0× more bytes per round." in prose(output)


def test_the_first_file_stays_the_baseline_if_it_misses_the_target(compare: Compare) -> None:
    stalled = run_of(400, [0.1, 0.5, 0.5, 0.5, 0.5])

    output = prose(compare("--link=lte --accuracy=0.8", dense=stalled, small=run_of(50)))

    assert "Compared with dense, small uploads 8.0× fewer bytes per round." in output
    assert "In total" not in output
    assert "float32" not in output


def test_a_failed_baseline_gives_no_saving(compare: Compare) -> None:
    output = compare("--loopback", dense=RunResult(failure="it has diverged"), small=run_of(20))

    assert "Compared with" not in output


@pytest.mark.parametrize("names", [["small"], ["small", "other"]])
def test_says_that_the_setup_is_unknown_without_tcp_counters(
    compare: Compare, names: list[str]
) -> None:
    messages = figures(payload=10, message=15)
    run = replace(
        run_of(15),
        round_bytes={"up": messages, "down": messages},
        setup_bytes={"up": figures(payload=0, message=0), "down": messages},
    )

    output = compare("--loopback", **dict.fromkeys(names, run))

    assert output.startswith("Message bytes of the median honest device")
    assert "only TCP counters measure the rest" in prose(output)
    # The first model alone must not pass for the setup, which is mostly the dataset.
    assert row(output, "small").startswith("4 15 B 15 B – 120 B")
    assert "bytes without joins and datasets." in prose(output)
    assert "including the setup" not in prose(output)


def test_the_report_has_the_same_total_for_all_devices(compare: Compare) -> None:
    compare("--link=lte", dense=run_of(410), small=run_of(20))

    assert "| dense | 42.8 kB |" in Path("out/table.md").read_text("utf-8")


def test_the_first_model_counts_once(compare: Compare) -> None:
    plain = run_of(20)
    # The curve and the setup both contain a first model of 400 B.
    with_model = replace(
        plain,
        setup_bytes={**plain.setup_bytes, "down": figures(payload=400, message=400, tcp=1400)},
        traffic=[0, *(count + DEVICES * 400 for count in plain.traffic[1:])],
    )

    output = compare("--loopback", small=with_model)

    assert row(output, "small").startswith("4 20 B 20 B 1.40 kB 1.56 kB")  # 1,400 + 4 × 40


@pytest.mark.parametrize(
    ("size", "text"),
    [
        # Float32 needs 2 × (400 + 10) B per round, and 1,000 + 4 × 820 B in all.
        (20, "20× fewer bytes per round (40 B instead of 820 B), and 3.7× fewer bytes"),
        (410, "about as many bytes per round (820 B instead of 820 B), and about as many bytes"),
        (810, "2.0× more bytes per round (1.62 kB instead of 820 B), and 1.7× more bytes"),
    ],
)
def test_compares_a_single_method_with_float32(compare: Compare, size: int, text: str) -> None:
    output = compare("--loopback", only=run_of(size))

    assert f"Compared with uncompressed float32, only needs {text}" in prose(output)


def test_a_passing_peak_is_no_target(compare: Compare) -> None:
    peaking = run_of(410, [0.1, 0.95, 0.6, 0.8, 0.8])

    output = compare("--link=lte", dense=peaking, small=run_of(20))

    assert "reaches and keeps 0.8." in prose(output)
    assert row(output, "dense").endswith("3.00 s 0.8000")  # not the peak in the first round


def test_a_passing_peak_does_not_reach_a_given_target(compare: Compare) -> None:
    peaking = run_of(20, [0.1, 0.95, 0.6, 0.8, 0.8])

    output = compare("--link=lte --target=0.15", dense=run_of(410), small=peaking)

    assert row(output, "small").endswith("– never 0.2000")
    assert "In total" not in output


def test_counts_only_the_setup_if_the_initial_model_meets_the_target(compare: Compare) -> None:
    output = compare("--link=lte --target=5", dense=run_of(410), small=run_of(20))

    assert row(output, "small").startswith("0 20 B 20 B 1.00 kB 1.00 kB")


def test_a_run_without_rounds_has_no_target_to_meet(compare: Compare) -> None:
    assert "There is no target" in prose(compare("--loopback", only=run_of(20, [0.1])))


def test_json_has_the_answer_of_the_table(compare: Compare) -> None:
    output = compare("--link=lte --json", dense=run_of(410), small=run_of(20))

    comparison = json.loads(output)["comparison"]
    assert comparison["target"] == 0.9
    assert comparison["layer"] == "tcp"
    assert comparison["methods"]["small"] == {"total_bytes_per_device": 1160, "seconds": {"lte": 4}}
    assert comparison["baseline"] == "dense"
    assert comparison["conclusion"].startswith("Compared with dense, small uploads 20× fewer")


def test_marks_a_ruined_model(compare: Compare) -> None:
    ruined = replace(run_of(20, [0.1, 0.4, 0.3, 0.2, 0.2]), verdict="worse")

    assert "small (verdict worse)" in compare("--loopback", dense=run_of(410), small=ruined)


def test_prints_no_table_if_every_run_has_failed(
    compare: Compare, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="1"):
        compare("--loopback", small=RunResult(failure="it has diverged"))

    assert capsys.readouterr().out.startswith("Failed runs:\n- small (seed 0): it has diverged")


def test_shows_no_total_if_no_method_reaches_the_target(compare: Compare) -> None:
    output = compare("--link=lte --accuracy=0.99", dense=run_of(410), small=run_of(20))

    assert row(output, "dense").endswith("– never 0.9000")
    assert "In total" not in output


def test_a_ruined_model_sets_no_target(compare: Compare) -> None:
    ruined = replace(run_of(20, [0.1, 0.4, 0.3, 0.2, 0.2]), verdict="worse")

    output = compare("--link=lte", dense=run_of(410), small=ruined)

    assert "reaches and keeps 0.9." in prose(output)


def test_shows_a_time_for_each_link_and_the_most_bytes(compare: Compare) -> None:
    def small(link: str) -> RunResult:
        return run_of(30, round_s=2) if link == "dsl" else run_of(20)

    output = compare("--link=lte --link=dsl", dense=run_of(410), small=small)

    assert row(output, "small") == "30 B 30 B 1.00 kB 1.24 kB 4.00 s 8.00 s 0.9000"


def test_names_a_failed_run_and_its_cause(compare: Compare) -> None:
    output = compare("--loopback", dense=run_of(410), small=RunResult(failure="it has diverged"))

    assert row(output, "small") == "– – – – – failed –"
    assert "small (seed 0): it has diverged" in output


def test_states_what_the_hosts_bytes_omit(compare: Compare) -> None:
    tunneled = replace(run_of(20), hosts={"a": [0], "b": [1]}, tunneled_hosts=["b"])

    output = compare("--hosts=a,b", small=tunneled)

    assert "small (tunneled)" in output
    assert "omit the overhead of the SSH tunnel to b." in prose(output)
