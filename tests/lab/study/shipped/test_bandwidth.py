import json
import re
from pathlib import Path
from typing import Any

import pytest
from cluster import SMALL, write_experiment_file
from study_samples import made_up, result

from comlad.errors import ConfigError
from comlad_deploy.namespaces import check_requirements
from comlad_lab import cli
from comlad_lab.study import RunResult
from comlad_lab.study._claims import judge
from comlad_lab.study.shipped.bandwidth import bandwidth_study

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

    cli.main(["bandwidth", *map(str, files), "--seed", "3", "--out", str(out), "--json"])

    found = json.loads(capsys.readouterr().out)
    names = [(run["labels"]["method"], run["seed"]) for run in found["runs"]]
    assert names == [("tiny", 3), ("sparse", 3)]
    dense, sparse = found["runs"]
    assert dense["bits"] == [64, 64]
    assert dense["bytes"]["up"]["payload"] == 2 * 3 * 8 * 20
    assert sparse["bytes"]["up"]["payload"] < dense["bytes"]["up"]["payload"]
    for way in dense["bytes"].values():
        assert way["payload"] < way["message"] <= way.get("tcp", way["message"])
    page = (out / "bandwidth.md").read_text("utf-8")
    assert page.index("**Equal rounds**") < page.index("**Equal bytes**")
    assert "Bytes per round and device." in page


@pytest.mark.integration
@pytest.mark.skipif(bool(CANNOT), reason=CANNOT)
@pytest.mark.long
def test_measures_the_time_on_slow_links(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    problem = {"kind": "linear-regression", "dimension": 4000}
    file = write_experiment_file(tmp_path, {**TINY, "problem": problem})

    arguments = ["--uplink", "2mbit", "--out", str(tmp_path / "out"), "--json"]
    cli.main(["bandwidth", str(file), *arguments])

    found = json.loads(capsys.readouterr().out)
    free, slow = found["runs"]
    for run in (free, slow):
        assert run["failure"] is None
        for way in run["bytes"].values():
            assert way["payload"] < way["message"] < way["tcp"] < way["link"]
    transfer = slow["bytes"]["up"]["link"] / 2 * 8 / 2e6  # each of two devices has its own link
    assert slow["seconds"][-1] > 0.8 * transfer
    (claim,) = found["claims"]
    assert claim["claim"].startswith("A round on a slow link takes as long as")


class TestStudy:
    def test_has_the_links_as_an_axis(self) -> None:
        study = bandwidth_study(uplinks=["1mbit", "5mbit"], downlink="9mbit", rounds=7)

        links = {v.labels["link"]: (v.links.uplink, v.links.downlink) for v in study.variants()}
        assert links == {
            "unlimited": (None, None),
            "up 1mbit, down 9mbit": ("1mbit", "9mbit"),
            "up 5mbit, down 9mbit": ("5mbit", "9mbit"),
        }
        assert all(variant.links.need_namespaces for variant in study.variants())
        assert study.experiment["rounds"] == 7

    def test_compares_at_a_common_loss_unless_one_is_given(self) -> None:
        assert bandwidth_study(downlink="1mbit").tables[0].target == "common"
        assert bandwidth_study(downlink="1mbit", target=0.0).tables[0].target == 0

    @pytest.mark.parametrize("with_file", [True, False])
    def test_counts_the_link_layer_if_asked_to(self, with_file: bool, tmp_path: Path) -> None:
        files = [write_experiment_file(tmp_path, TINY)] if with_file else []

        study = bandwidth_study(files=files, namespaces=True)

        assert all(variant.links.need_namespaces for variant in study.variants())

    def test_labels_files_of_the_same_name_by_their_paths(self, tmp_path: Path) -> None:
        file = write_experiment_file(tmp_path, TINY)
        other = file.with_name("other.toml")
        other.write_text(file.read_text())

        assert [*bandwidth_study(files=[file, other]).axes["method"]] == ["tiny", str(other)]


@pytest.mark.parametrize(("seconds", "holds"), [(1.8, True), (5.0, False)])
def test_predicts_the_time_on_slow_links(tmp_path: Path, seconds: float, holds: bool) -> None:
    """100 kB per round take 0.8 s at 1 Mbit/s, and a round takes one second without a limit."""
    file = write_experiment_file(tmp_path, TINY)
    study = bandwidth_study(files=[file], uplinks=["1mbit"])

    def outcome(link: str, method: str, seed: int) -> RunResult:
        layers = {"link": 2 * 3 * 100_000}
        duration = 1.0 if link == "unlimited" else seconds
        run = result(loss=[9, 8, 7, 6])
        return RunResult(
            run.rounds,
            run.metrics,
            run.uplink,
            [duration * closed for closed in run.rounds],
            {"up": layers, "down": layers},
            devices=2,
        )

    (verdict,) = judge(made_up(study, outcome))

    assert verdict.holds is holds


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (["missing.toml"], "missing.toml"),
        (["tiny.toml", "broken.toml"], r"broken.toml: .*rounds"),
        (["tiny.toml", "tiny.toml", "tiny.toml"], "tiny.toml"),
        (["tiny.toml", "--rounds", "0"], "rounds"),
        (["tiny.toml", "--seed", "-1"], "--seed.*-1"),
        (["tiny.toml", "other.toml"], "tiny.toml: 0, other.toml: 1.*--seed"),
        (["tiny.toml", "--target", "1"], "--target.*--uplink"),
        (["tiny.toml", "--uplink", "1mbit", "--target", "nan"], "--target.*nan"),
        (["tiny.toml", "--uplink", "1mbit,1mbit"], "--uplink.*1mbit,1mbit"),
        (["tiny.toml", "--uplink", "10mbit,5"], "uplink.*'5'"),
        (["tiny.toml", "--namespaces"], "root"),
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
    write_experiment_file(tmp_path, {**TINY, "name": "broken", "rounds": 0})
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "")  # hides ip and tc

    with pytest.raises(SystemExit) as ended:
        cli.main(["bandwidth", *arguments, "--out", "out"])

    assert ended.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert re.search(facts, line)
    assert not Path("out").exists()
