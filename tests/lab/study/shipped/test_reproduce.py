"""`comlad reproduce` as a whole command."""

import csv
import json
from pathlib import Path
from typing import Any

import pytest

from comlad_lab.cli import main
from comlad_lab.study.shipped.reproduce import study_files

PNG = b"\x89PNG"


def command(out: Path, *arguments: str) -> None:
    main(["reproduce", *arguments, "--workers", "1", "--out", str(out)])


def claims(out: Path, figure: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads((out / f"{figure}.json").read_text("utf-8"))["claims"]
    return found


@pytest.fixture(scope="module")
def out(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the results of two figures."""
    directory = tmp_path_factory.mktemp("reproduction")
    command(directory, "fig2", "fig5", "--rounds", "20", "--seeds", "1")
    return directory


@pytest.mark.long
class TestReproducingFigures:
    @pytest.mark.parametrize(("figure", "count"), [("fig2", 2), ("fig5", 4)])
    def test_says_which_claims_hold(self, out: Path, figure: str, count: int) -> None:
        found = claims(out, figure)

        assert len(found) == count
        for claim in found:
            assert isinstance(claim["holds"], bool)
            assert claim["claim"]
            assert claim["measured"]

    def test_writes_figures_numbers_and_a_page(self, out: Path) -> None:
        for figure in ("fig2", "fig5"):
            assert (out / f"{figure}.png").read_bytes().startswith(PNG)
        with (out / "fig5.csv").open(encoding="utf-8") as file:
            rows = list(csv.DictReader(file))
        assert [(row["seed"], row["rounds"]) for row in rows] == [("0", "20")] * 8
        page = (out / "reproduction.md").read_text("utf-8")
        assert page.index("## Figure 2:") < page.index("## Figure 5:")
        command = "comlad study fig5.toml --set rounds=20 --set evaluation.every=1 --seeds 1"
        assert f"`{command}`: 8 runs;" in page
        for line in page.splitlines():
            if line.startswith("!["):
                assert (out / line.rpartition("(")[2].rstrip(")")).is_file()

    def test_computes_no_run_twice(self, out: Path, capsys: pytest.CaptureFixture[str]) -> None:
        runs = {path: path.stat().st_mtime_ns for path in (out / "fig5" / "runs").iterdir()}

        command(out, "fig5", "fig2", "--rounds", "20", "--seeds", "1", "--json")

        assert {path: path.stat().st_mtime_ns for path in runs} == runs
        printed = json.loads(capsys.readouterr().out)
        assert [figure["figure"] for figure in printed] == ["fig2", "fig5"]
        assert printed[1]["claims"] == claims(out, "fig5")


def test_prints_which_claims_hold(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command(tmp_path, "fig3")

    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "holds  The error term falls as d grows"
    assert lines[-1] == str(tmp_path / "reproduction.md")


def test_prints_nothing_but_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command(tmp_path, "fig3", "--json")

    (figure,) = json.loads(capsys.readouterr().out)
    assert figure["claims"] == claims(tmp_path, "fig3")


def test_options_select_larger_studies() -> None:
    files = {name: study_files(name, is_extended=True) for name in ("fig6", "dm21")}

    assert [path.stem for path in files["fig6"]] == ["fig6-extended"]
    assert [path.stem for path in files["dm21"]][:2] == ["dm21-extended", "dm21-batches"]
    assert all(path.exists() for paths in files.values() for path in paths)


@pytest.mark.parametrize(
    ("arguments", "culprit"),
    [
        (["fig7"], "'fig7'"),
        (["fig4", "--rounds", "0"], "--rounds"),
        (["fig4", "--seeds", "0"], "--seeds"),
        (["fig4", "--workers", "0"], "--jobs"),
    ],
)
def test_refuses_invalid_options_in_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], culprit: str
) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["reproduce", *arguments, "--out", str(tmp_path / "out")])

    assert caught.value.code == 2
    errors = capsys.readouterr().err
    assert culprit in errors
    assert errors.count("\n") == 1
    assert not (tmp_path / "out").exists()
