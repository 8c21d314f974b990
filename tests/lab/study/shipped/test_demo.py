import json
import sys
from pathlib import Path

import pytest
from expected_errors import raises

from comlad_lab.cli import main
from comlad_lab.study.shipped.demo import demo

PNG = b"\x89PNG"
METHODS = ["mean", "trimmed mean", "NNM + trimmed mean", "NNM + trimmed mean, worker momentum"]
METHODS += ["Com-LAD: NNM + trimmed mean, load 3"]


@pytest.mark.long
@pytest.mark.integration
def test_compares_five_methods(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    main(["demo", "--rounds", "3", "--out", str(tmp_path)])

    text = capsys.readouterr().out
    assert "Three devices are Byzantine" in " ".join(text.split())
    assert "3 rounds per method, seed 0." in " ".join(text.split())
    assert f"results in {tmp_path}\ndashboard saved as {tmp_path}/dashboard.html\n" in text
    assert "Watch the runs at http://127.0.0.1:" in text
    results = json.loads((tmp_path / "results.json").read_text("utf-8"))
    assert [run["labels"]["method"] for run in results["runs"]] == METHODS
    for run in results["runs"]:
        assert (run["failure"], run["rounds"][-1]) == (None, 3)
        assert run["bytes"]["up"]["payload"] < run["bytes"]["up"]["message"]
    for figure in ("curves.png", "bytes.png"):
        assert (tmp_path / figure).read_bytes().startswith(PNG)


@pytest.mark.parametrize(
    ("rounds", "seed", "key"), [(0, 0, "--rounds"), (300, -1, "--seed"), (300, 2**63, "--seed")]
)
def test_refuses_options_before_anything_starts(
    tmp_path: Path, rounds: int, seed: int, key: str
) -> None:
    with raises("invalid-value", key):
        demo(tmp_path / "out", rounds, seed, as_json=False, dashboard=False)

    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("module", "package"),
    [("matplotlib", "matplotlib"), ("rich", "rich"), ("sklearn", "scikit-learn")],
)
def test_says_how_to_install_a_missing_package(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    module: str,
    package: str,
) -> None:
    monkeypatch.setitem(sys.modules, module, None)

    with pytest.raises(SystemExit):
        main(["demo", "--out", str(tmp_path / "out")])

    error = capsys.readouterr().err
    assert f"pip install {package}" in error
    assert not (tmp_path / "out").exists()


def test_refuses_a_directory_it_cannot_write_to(tmp_path: Path) -> None:
    (tmp_path / "out").write_text("a file")

    with raises("unwritable", "--out"):
        demo(tmp_path / "out", 300, 0, as_json=False, dashboard=False)
