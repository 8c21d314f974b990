import json
import re
import shutil
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from support.cluster import DIGITS, SMALL, summary_in, write_experiment_file
from support.traffic_samples import ESTIMATE_NOTE, sample_traffic
from support.viewing import report as write_report

from comlad.config.arguments import format_ids
from comlad.errors import ConfigError
from comlad_cli.engines.replay import replay_run
from comlad_cli.main import main as comlad
from comlad_server.records.reader import RunReader

Report = Callable[..., dict[str, Any]]

RANDOM_ATTACK = """
from dataclasses import dataclass
import numpy as np

@dataclass(frozen=True)
class Noise:
    def __call__(self, view):
        return {generator}.normal(size=view.honest.shape)
"""


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a run."""
    tables = DIGITS | {"rounds": 6, "evaluation": {"every": 4}}
    return run_in_process(tables, tmp_path_factory.mktemp("report"))


def run_in_process(tables: dict[str, Any], directory: Path) -> Path:
    """Run an experiment, and return the directory of its results."""
    file = write_experiment_file(directory, tables)
    comlad(["run", str(file), "--engine", "inprocess", "--out", str(directory / "out"), "--json"])
    return directory / "out"


@pytest.fixture
def run(finished: Path, tmp_path: Path) -> Path:
    """A copy of the finished run that a test may modify."""
    return Path(shutil.copytree(finished, tmp_path / "run"))


@pytest.fixture
def report(capsys: pytest.CaptureFixture[str]) -> Report:
    """Calls comlad report and returns the JSON that it prints."""

    def call(*words: object) -> dict[str, Any]:
        capsys.readouterr()
        comlad(["report", *map(str, words), "--json"])
        printed: dict[str, Any] = json.loads(capsys.readouterr().out)
        return printed

    return call


def change(run: Path, number: int, **keys: object) -> None:
    """Change keys of a line of rounds.jsonl."""
    lines = (run / "rounds.jsonl").read_text("utf-8").splitlines()
    lines[number] = json.dumps(json.loads(lines[number]) | keys)
    (run / "rounds.jsonl").write_text("\n".join(lines) + "\n")


def test_writes_a_page_text_and_json(run: Path, report: Report, tmp_path: Path) -> None:
    printed = report(run, "--out", tmp_path / "out")

    summary = summary_in(run)
    text = (tmp_path / "out" / "report.txt").read_text("utf-8")
    assert (tmp_path / "out" / "dashboard.html").read_text("utf-8").startswith("<!doctype html>")
    assert json.loads((tmp_path / "out" / "report.json").read_text("utf-8")) == printed
    assert printed["model_sha256"] == summary["model_sha256"]
    assert printed["bytes"] == summary["bytes"]
    assert summary["model_sha256"] in text
    assert f"{summary['bytes']['up']['payload']:,}" in text
    # These lines stay whole, so that a suggested setting can be copied.
    unwrapped = ("verdict: ", "  warning ")
    assert max(len(line) for line in text.splitlines() if not line.startswith(unwrapped)) <= 100


def report_lines(run: Path, report: Report, **keys: Any) -> list[str]:
    """The lines of report.txt with single spaces, after replacing these keys of the summary."""
    (run / "summary.json").write_text(json.dumps(summary_in(run) | keys))
    report(run)
    return [" ".join(line.split()) for line in (run / "report.txt").read_text("utf-8").splitlines()]


def test_shows_the_median_device_and_the_purposes(tmp_path: Path, report: Report) -> None:
    run = run_in_process(SMALL | {"devices": {"count": 3}}, tmp_path)

    lines = report_lines(run, report, traffic=sample_traffic())

    # The total and the median of each direction, and then a third of the shared setup.
    tcp = lines.index("tcp 1,000 110 9,150 50 ~100 ~3,000")
    assert lines[tcp + 1] == "range 100–450"
    assert ESTIMATE_NOTE in lines
    # The message and TCP bytes of each direction.
    setup = lines.index("setup 0 300 0 9,000")
    assert lines[setup + 1 : setup + 5] == [
        "rounds 270 660 60 150",
        "unrequested 0 40 0 0",
        "total 270 1,000 60 9,150",
        "unattributed 0 40 0 0",
    ]


def test_explains_the_bytes_between_two_layers(run: Path, report: Report) -> None:
    up = {"messages": 3, "grpc_prefix": 15, "http2_frames": 27, "rest": 208}
    down = up | {"packets": 10, "packet_headers": 660}

    text = " ".join(report_lines(run, report, overhead={"up": up, "down": down}))

    causes = "in rounds, 3 messages: gRPC 15 B, HTTP/2 frames about 27 B, other 208 B"
    assert f"overhead up {causes} overhead down" in text
    assert f"overhead down {causes}; at least 10 packets: headers 660 B" in text


def test_shows_what_devices_claim(run: Path, report: Report) -> None:
    lies = {"9": {"round": 4, "metrics": {"[red]x\x1b": 1e300}}}
    change(run, 5, claimed={"samples": {"9": 10**12, "0": 50}, "reports": lies})

    printed = report(run)

    assert printed["by_device"][9]["claimed"] == {"samples": 10**12, **lies["9"]}
    sites, table = (run / "report.txt").read_text("utf-8").split("of the devices, not verified:")
    assert "1.00e+12" in sites
    assert "[red]x�" in table
    assert "9        4   1e+300" in table


def test_lists_the_most_frequent_reasons_first(run: Path, report: Report) -> None:
    change(run, 0, rejected={"7": "not finite"})
    change(run, 2, rejected={"9": "too long"}, stray=[[9, "too long"]])
    change(run, 4, rejected={"9": "too long"})

    printed = report(run)

    assert printed["reasons"] == [
        {"device": 9, "kind": "rejected", "reason": "too long", "times": 2, "rounds": [2, 4]},
        {"device": 7, "kind": "rejected", "reason": "not finite", "times": 1, "rounds": [0, 0]},
        {"device": 9, "kind": "stray", "reason": "too long", "times": 1, "rounds": [2, 2]},
    ]
    assert "rejected: too long 9 2 2–4" in " ".join((run / "report.txt").read_text("utf-8").split())


def test_reports_a_run_without_rounds(run: Path, report: Report) -> None:
    (run / "rounds.jsonl").write_text("")
    summary = summary_in(run) | {"rounds": 0}
    (run / "summary.json").write_text(json.dumps(summary))

    assert report(run)["rounds"] == 0


class TestReplay:
    def test_gives_the_same_model(self, run: Path, report: Report) -> None:
        replay = report(run, "--replay")["replay"]

        model = summary_in(run)["model_sha256"]
        assert replay == {
            "equal": True,
            "model_sha256": model,
            "absences": 0,
            "decoding": "",
            "divergence": "",
            "limitation": "",
        }
        assert "the same model, bit for bit" in (run / "report.txt").read_text("utf-8")

    def test_leaves_out_missing_replies_and_fails_if_the_model_differs(
        self, run: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        change(run, 3, missing=[2])  # the reply was actually accepted

        with pytest.raises(SystemExit) as caught:
            comlad(["report", str(run), "--replay"])

        assert caught.value.code == 1
        assert str(run) in capsys.readouterr().err
        text = (run / "report.txt").read_text("utf-8")
        assert "1 missing or rejected replies: A DIFFERENT MODEL" in text

    def test_names_the_devices_that_ran_a_different_attack(self, run: Path) -> None:
        file = run / "resolved.toml"
        tables = tomllib.loads(file.read_text("utf-8"))
        tables["resolved"]["attack"] = {"kind": "sign-flip", "factor": -7.0}
        file.write_text(tomli_w.dumps(tables))

        with pytest.raises(SystemExit):
            comlad(["report", str(run), "--replay"])

        attackers = format_ids(summary_in(run)["configured_byzantine"])
        text = (run / "report.txt").read_text("utf-8")
        assert re.search(f"first differ in round 0, for devices {attackers}[;\n]", text)
        assert "docs/guides/failures.md" in text

    def test_warns_that_it_ignores_an_edited_experiment(
        self, run: Path, report: Report, caplog: pytest.LogCaptureFixture
    ) -> None:
        file = run / "experiment.toml"
        file.write_text(tomli_w.dumps(tomllib.loads(file.read_text("utf-8")) | {"seed": 99}))

        assert report(run, "--replay")["replay"]["equal"]
        assert "experiment.toml was changed after the run" in caplog.text

    def test_names_different_updates_that_gave_the_same_model(
        self, tmp_path: Path, report: Report
    ) -> None:
        attack = {"kind": "sign-flip", "factor": -1e6}
        changes = {"rounds": 2, "attack": attack, "aggregator": {"kind": "krum"}}
        out = run_in_process(DIGITS | changes, tmp_path)
        tables = tomllib.loads((out / "resolved.toml").read_text("utf-8"))
        tables["resolved"]["attack"]["factor"] = -2e6
        (out / "resolved.toml").write_text(tomli_w.dumps(tables))

        replay = report(out, "--replay")["replay"]

        assert replay["equal"]
        assert "first differ in round 0" in replay["divergence"]
        assert "the same model, but from DIFFERENT UPDATES" in (out / "report.txt").read_text(
            "utf-8"
        )

    @pytest.mark.parametrize("generator", ["view.rng", "np.random.default_rng()"])
    def test_repeats_a_random_attack_only_if_it_uses_the_given_generator(
        self, generator: str, tmp_path: Path
    ) -> None:
        (tmp_path / "noise.py").write_text(RANDOM_ATTACK.format(generator=generator))
        changes = {"attack": {"kind": "./noise.py:Noise"}, "aggregator": {"kind": "mean"}}
        reader = RunReader(run_in_process(DIGITS | changes | {"rounds": 2}, tmp_path))
        reader.rows()

        replay = replay_run(reader)

        assert replay.equal == (generator == "view.rng")
        assert ("docs/guides/failures.md" in str(replay)) == (not replay.equal)

    def test_stops_after_as_many_rounds_as_the_run(self, run: Path, report: Report) -> None:
        shorter = run.parent / "shorter"
        words = ["--set", "rounds=4", "--engine", "inprocess", "--json", "--out", str(shorter)]
        comlad(["run", str(run / "experiment.toml"), *words])
        (shorter / "resolved.toml").write_text((run / "resolved.toml").read_text("utf-8"))

        assert report(shorter, "--replay")["replay"]["equal"]


@pytest.mark.parametrize(
    ("name", "text"),
    [("summary.json", None), ("summary.json", "{}"), ("rounds.jsonl", "{"), ("rounds.jsonl", None)],
)
def test_refuses_other_directories(name: str, text: str | None, run: Path) -> None:
    (run / name).unlink()
    if text is not None:
        (run / name).write_text(text)

    with pytest.raises(ConfigError, match=name):
        write_report(run)


@pytest.mark.long
@pytest.mark.parametrize("per_process", [1, 5])
def test_explains_shared_bytes_only_if_there_are_any(per_process: int, tmp_path: Path) -> None:
    file = write_experiment_file(tmp_path, DIGITS | {"rounds": 2})
    out = tmp_path / "out"
    comlad(["run", str(file), "--engine=inprocess", f"--per-process={per_process}", f"--out={out}"])

    comlad(["report", str(out)])

    assert ("shared: bytes of several devices" in (out / "report.txt").read_text("utf-8")) == (
        per_process > 1
    )


def test_marks_the_bytes_of_tunneled_hosts(run: Path, report: Report) -> None:
    summary = summary_in(run)
    for layers in summary["traffic"]["total"]["bytes"].values():
        layers["tcp"] = 10**6
    summary["hosts"] = [
        {"name": "a", "devices": list(range(7)), "has_tunnel": False},
        {"name": "b", "devices": [7, 8, 9], "has_tunnel": True},
    ]
    (run / "summary.json").write_text(json.dumps(summary))

    report(run)

    text = (run / "report.txt").read_text("utf-8")
    assert "a: devices 0-6\n" in text
    assert re.findall(r"^\w*‡", text, re.MULTILINE) == ["tcp‡", "‡"]
    assert "‡ omits the overhead of the SSH tunnel to b\n" in text
