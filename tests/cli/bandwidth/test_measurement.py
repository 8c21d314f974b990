import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
from support.cluster import SMALL, summary_in, write_experiment_file
from support.command_lines import commands_in
from support.document_text import code_blocks, read_page
from support.example_copies import EXAMPLES, copy_examples

from comlad.config.overrides import parse_overrides
from comlad.errors import ConfigError
from comlad.experiment.files import read_experiment_file
from comlad.experiment.toml_tables import write_experiment
from comlad_cli import main as cli
from comlad_cli.bandwidth.measurement import bandwidth_study
from comlad_deploy.namespaces import check_requirements

try:
    check_requirements()
    CANNOT = ""
except ConfigError as error:
    CANNOT = f"NOT TESTED HERE: {error}"

TINY: dict[str, Any] = {**SMALL, "name": "tiny", "rounds": 3, "devices": {"count": 2}}
SPARSE = {"kind": "random-sparsification", "keep": 5}


@pytest.mark.integration
@pytest.mark.long
def test_compares_experiment_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    files = [
        write_experiment_file(tmp_path, TINY),
        write_experiment_file(tmp_path, {**TINY, "name": "sparse", "compressor": SPARSE}),
    ]
    out = tmp_path / "out"

    cli.main(
        ["bandwidth", *map(str, files), "--loopback", "--seed", "3", "--out", str(out), "--json"]
    )

    found = json.loads(capsys.readouterr().out)
    names = [(run["labels"]["method"], run["seed"]) for run in found["runs"]]
    assert names == [("tiny", 3), ("sparse", 3)]
    dense, sparse = found["runs"]
    assert dense["bits"] == [32, 32]  # float32
    assert dense["bytes"]["up"]["payload"] == 2 * 3 * 4 * 20  # devices, rounds, bytes, parameters
    assert sparse["bytes"]["up"]["payload"] < dense["bytes"]["up"]["payload"]
    for way in dense["bytes"].values():
        assert way["payload"] < way["message"] <= way.get("tcp", way["message"])
    page = (out / "bandwidth.md").read_text("utf-8")
    assert page.index("**Equal rounds**") < page.index("**Equal bytes**")
    assert "Bytes per round and device: the median" in page


@pytest.mark.integration
@pytest.mark.skipif(bool(CANNOT), reason=CANNOT)
@pytest.mark.long
def test_measures_the_time_on_slow_links(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    problem = {"kind": "linear-regression", "dimension": 4000}
    file = write_experiment_file(tmp_path, {**TINY, "problem": problem})

    arguments = [
        "--link",
        "uplink=unlimited",
        "--link",
        "uplink=2mbit",
        "--out",
        str(tmp_path / "out"),
        "--json",
    ]
    cli.main(["bandwidth", str(file), *arguments])

    found = json.loads(capsys.readouterr().out)
    free, slow = found["runs"]
    for run in (free, slow):
        assert run["failure"] is None
        for way in run["bytes"].values():
            assert way["payload"] < way["message"] < way["tcp"] < way["link"]
    transfer = slow["bytes"]["up"]["link"] / 2 * 8 / 2e6  # each of two devices has its own link
    assert slow["seconds"][-1] > 0.8 * transfer
    assert slow["round_seconds"]["upload"] > 0.8 * transfer / 3  # TINY has 3 rounds
    assert free["round_seconds"]["upload"] < 1e-6
    assert slow["traffic"][-1] == sum(way["link"] for way in slow["bytes"].values())
    assert "](time.png)" in (tmp_path / "out" / "time-to-accuracy.md").read_text("utf-8")
    assert (tmp_path / "out" / "time.png").exists()


@pytest.mark.integration
@pytest.mark.long
def test_prints_the_total_that_the_ledger_has(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    # With a compressed downlink, the first model is setup, but also a part of the first round.
    problem = {"kind": "linear-regression", "dimension": 4000}
    file = write_experiment_file(tmp_path, TINY | {"problem": problem, "downlink": {"bits": 4}})

    cli.main(["bandwidth", str(file), "--loopback", f"--out={tmp_path / 'measured'}"])
    (row,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("tiny  ")]
    cli.main(["run", str(file), f"--out={tmp_path / 'run'}"])

    _up, _down, _setup, total_kb = map(float, re.findall(r"([\d.]+) kB", row))
    ledger = summary_in(tmp_path / "run")["traffic"]["total"]["bytes"]
    both_devices = ledger["up"]["tcp"] + ledger["down"]["tcp"]
    assert 1000 * total_kb == pytest.approx(both_devices / 2, rel=0.01)


def test_the_examples_of_lad_and_com_lad_differ_only_in_their_compressor() -> None:
    files = [EXAMPLES / f"digits/{name}.toml" for name in ("lad", "com-lad")]

    lad, com_lad = (write_experiment(read_experiment_file(file)) for file in files)

    assert {key for key in lad if lad[key] != com_lad[key]} == {"name", "compressor"}


@pytest.mark.integration
@pytest.mark.long
def test_the_guide_shows_the_real_saving_of_com_lad(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(copy_examples(tmp_path) / "digits")
    page = read_page("docs/guides/measure-bandwidth.md")
    (command,) = commands_in(code_blocks(page, "sh")[0])
    shown = code_blocks(page, "text")[0]

    cli.main(command[1:])

    def savings(text: str) -> list[float]:
        return [float(factor) for factor in re.findall(r"([\d.]+)×\sfewer", text)]

    output = capsys.readouterr().out
    assert "Compared with lad, com-lad uploads" in output
    # Com-LAD sends 195 of 650 float32 values, and 2.9 bits for each position. LAD sends 2,600 B.
    assert savings(output)[0] == pytest.approx(2600 / (195 * (32 + 2.9) / 8), rel=0.1)
    assert savings(output) == pytest.approx(savings(shown), rel=0.1)


def links_of(**options: Any) -> dict[str, Any]:
    return {x.labels["link"]: x.tables["network"] for x in bandwidth_study(**options).variants()}


class TestStudy:
    def test_has_the_links_as_an_axis(self, tmp_path: Path) -> None:
        (file := tmp_path / "car.toml").write_text('network.uplink.trace = "up"')
        rates = ["uplink=1mbit,downlink=9mbit", "uplink=5mbit,downlink=9mbit"]

        links = links_of(links=["lte,loss=0.01", str(file), *rates])

        assert links == {
            "lte,loss=0.01": {"profile": "lte", "loss": 0.01},
            str(file): {"uplink": {"trace": str(tmp_path / "up")}},
            "uplink=1mbit,downlink=9mbit": {"uplink": "1mbit", "downlink": "9mbit"},
            "uplink=5mbit,downlink=9mbit": {"uplink": "5mbit", "downlink": "9mbit"},
        }

    def test_uses_the_network_of_the_files_unless_links_are_given(self, tmp_path: Path) -> None:
        files = [write_experiment_file(tmp_path, TINY | {"network": {"rtt_ms": 5}})]

        assert [*links_of(files=files).values()] == [{"rtt_ms": 5}]
        assert links_of(files=files, links=["dsl"]) == {"dsl": {"profile": "dsl"}}

    @pytest.mark.parametrize("link", ["5g", "100mbit", "wifi,loss=0.01"])
    def test_lists_the_profiles_for_an_unknown_link(self, link: str) -> None:
        with pytest.raises(ConfigError, match=r"--link: profile must be one of .*lte"):
            bandwidth_study(links=[link])

    def test_compares_at_a_common_target_unless_one_is_given(self, tmp_path: Path) -> None:
        def targets(**options: Any) -> set[Any]:
            study = bandwidth_study([write_experiment_file(tmp_path, TINY)], **options)
            return {(table.value, table.target) for table in study.tables}

        assert targets() == {(None, "common")}
        assert targets(target=0.0) == {("loss", 0)}
        assert targets(accuracy=0.9) == {("accuracy", 0.9)}

    def test_labels_files_by_their_stems_unless_two_are_equal(self, tmp_path: Path) -> None:
        file = write_experiment_file(tmp_path, TINY)
        (tmp_path / "old").mkdir()
        copy = Path(shutil.copy(file, tmp_path / "copy.toml"))
        old = Path(shutil.copy(file, tmp_path / "old"))

        assert [*bandwidth_study(files=[file, copy]).axes["method"]] == ["tiny", "copy"]
        assert [*bandwidth_study(files=[file, old]).axes["method"]] == [str(file), str(old)]

    def test_set_changes_every_file(self, tmp_path: Path) -> None:
        files = [write_experiment_file(tmp_path, TINY | {"name": name}) for name in "ab"]
        overrides = parse_overrides(["problem.dimension=7", "seed=5", "rounds=2"])

        study = bandwidth_study(files, overrides=overrides, loopback=True)

        tables = [variant.tables for variant in study.variants()]
        assert [(each["problem"]["dimension"], each["rounds"]) for each in tables] == [(7, 2)] * 2
        assert study.seeds == (5,)


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (["missing.toml"], "missing.toml"),
        (["tiny.toml", "broken.toml"], r"broken.toml: .*rounds"),
        (["tiny.toml", "./tiny.toml"], "tiny.toml is listed more than once"),
        (["tiny.toml", "--rounds", "0"], "rounds"),
        (["tiny.toml", "--seed", "-1"], "--seed.*-1"),
        (["tiny.toml", "other.toml"], "tiny.toml: 0, other.toml: 1.*--seed"),
        (["tiny.toml", "--target", "1", "--loopback"], "--loopback"),
        (["tiny.toml", "--accuracy", "90"], "--accuracy.*90"),
        (["tiny.toml", "--accuracy", "0.9"], "--accuracy.*--target"),
        (["tiny.toml", "--link", "5g"], "--link.*5g"),
        (["tiny.toml", "--link", "lte,dsl"], "--link.*lte,dsl"),
        (["tiny.toml", "--link", "tiny.toml"], r"--link.*\[network\]"),
        (["tiny.toml", "far.toml"], "--link"),
        (["tiny.toml", "--link", "uplink=1mbit", "--target", "nan"], "--target.*nan"),
        (["tiny.toml", "--link", "uplink=1mbit", "--link", "uplink=1mbit"], "--link.*1mbit"),
        (["tiny.toml", "--link", "uplink=5"], "uplink.*unit.*5"),
        (["--set", "devices.count=5"], "built-in.*--set"),
        (["tiny.toml", "--set", "compressor.keep=0.1"], "tiny.toml: .*keep"),
        (["tiny.toml", "--loopback", "--set", "network.rtt_ms=5"], "--set.*--link"),
        (["tiny.toml"], "cannot emulate"),
    ],
)
def test_refuses_invalid_options_before_the_first_run(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    facts: str,
) -> None:
    write_experiment_file(tmp_path, TINY)
    write_experiment_file(tmp_path, {**TINY, "name": "other", "seed": 1})
    write_experiment_file(tmp_path, {**TINY, "name": "broken", "rounds": -1})
    write_experiment_file(tmp_path, {**TINY, "name": "far", "network": {}})
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "")  # hides unshare

    with pytest.raises(SystemExit) as ended:
        cli.main(["bandwidth", *arguments, "--out", "out"])

    assert ended.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert re.search(facts, line)
    assert not Path("out").exists()


def test_hosts_replace_the_emulated_links() -> None:
    study = bandwidth_study(hosts="a,b")

    assert study.axes["link"] == {"the hosts": {}}
    assert study.hosts == ("a", "b")


@pytest.mark.parametrize(
    "arguments", [["--link=lte"], ["--loopback"], ["--parameters=1e6"], ["tiny.toml"]]
)
def test_hosts_are_refused_with_other_links(
    arguments: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    write_experiment_file(tmp_path, TINY | {"network": {"profile": "lte"}})

    with pytest.raises(SystemExit, match="2"):
        cli.main(["bandwidth", "--hosts=a,b", *arguments])

    assert re.search("--hosts.*remove", capsys.readouterr().err)
    assert not Path("out").exists()
