"""`comlad reproduce` as a whole command."""

import csv
import json
import re
from pathlib import Path

import pytest

from comlad_lab.cli import main
from comlad_lab.commands.reproduce import index_page, study_files

PNG = b"\x89PNG"


def command(out: Path, *arguments: str) -> None:
    main(["reproduce", *arguments, "--jobs", "1", "--out", str(out)])


@pytest.fixture(scope="module")
def out(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the results of two figures."""
    directory = tmp_path_factory.mktemp("reproduction")
    command(directory, "fig2", "fig5", "--rounds", "20", "--seeds", "1")
    return directory


@pytest.mark.long
class TestReproducingFigures:
    def test_writes_one_copy_of_each_figure_and_an_index(self, out: Path) -> None:
        pictures = sorted(out.rglob("*.png"))
        names = [path.relative_to(out).as_posix() for path in pictures]
        assert names == ["fig2/curves.png", "fig5/curves.png", "fig5/heatmap.png"]
        assert {path.name for path in out.iterdir()} == {"fig2", "fig5", "reproduction.md"}
        for path in pictures:
            assert path.read_bytes().startswith(PNG)
            assert f"]({path.name})" in path.with_name(f"{path.parent.name}.md").read_text("utf-8")
        index = (out / "reproduction.md").read_text("utf-8")
        links = re.findall(r"\]\((\S+)\) \| \d of (\d) \|", index)
        assert links == [("fig2/fig2.md", "2"), ("fig5/fig5.md", "4")]

    def test_writes_the_runs_and_their_command(self, out: Path) -> None:
        with (out / "fig5" / "results.csv").open(encoding="utf-8") as file:
            rows = list(csv.DictReader(file))
        assert [(row["seed"], row["rounds"]) for row in rows] == [("0", "20")] * 8
        command = "comlad study fig5.toml --set rounds=20 --set evaluation.every=1 --seeds 1"
        assert f"`{command}`: 8 runs;" in (out / "fig5" / "fig5.md").read_text("utf-8")

    def test_computes_no_run_twice(self, out: Path, capsys: pytest.CaptureFixture[str]) -> None:
        runs = {path: path.stat().st_mtime_ns for path in (out / "fig5" / "runs").iterdir()}

        command(out, "fig5", "fig2", "--rounds", "20", "--seeds", "1", "--json")

        assert {path: path.stat().st_mtime_ns for path in runs} == runs
        printed = json.loads(capsys.readouterr().out)
        assert [figure["figure"] for figure in printed] == ["fig2", "fig5"]
        stored = json.loads((out / "fig5" / "results.json").read_text("utf-8"))["claims"]
        assert printed[1]["claims"] == stored
        assert [len(figure["claims"]) for figure in printed] == [2, 4]
        for claim in printed[0]["claims"] + stored:
            assert isinstance(claim["holds"], bool)
            assert claim["claim"]
            assert claim["measured"]


@pytest.mark.long
def test_prints_which_claims_hold(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command(tmp_path, "fig3")

    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "holds  The error term falls as d grows"
    assert lines[-1] == str(tmp_path / "reproduction.md")


@pytest.mark.long
def test_prints_nothing_but_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command(tmp_path, "fig3", "--json")

    (figure,) = json.loads(capsys.readouterr().out)
    assert [claim["holds"] for claim in figure["claims"]] == [True] * 3


def test_the_published_index_agrees_with_its_reports() -> None:
    docs = Path(__file__).parents[3] / "docs/results/reproduction"

    assert (docs / "reproduction.md").read_text("utf-8") == index_page(docs)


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
        (["fig4", "--jobs", "0"], "--jobs"),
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
