"""A study prints only the warnings that put a number in doubt."""

from dataclasses import replace
from pathlib import Path

import pytest
from support.notices import codes
from support.study_samples import AXES, made_up, result, study_of

from comlad.errors import Notice
from comlad_cli.main import main
from comlad_cli.study.report import StudyReport


def test_prints_doubts_and_unknown_warnings_and_saves_all(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    doubts = ["attack-did-not-arrive", "test-set-in-training-data", "not-classified-yet"]
    notices = [Notice(code, f"text of {code}") for code in (*doubts, "undefended", "loss-unstable")]
    run = replace(result(accuracy=[0.1, 0.5]), notices=notices)
    results = made_up(study_of(tmp_path, AXES), lambda *_: run)

    results.log_warnings(tmp_path)

    page = StudyReport(results).page()
    assert codes(caplog) == doubts
    assert f"{tmp_path / 'rules.md'}: 2" in capsys.readouterr().err
    assert all(notice.text in page for notice in notices)


@pytest.mark.parametrize(("place", "warns"), [("[experiment]", True), ("[axis.size.dense]", False)])
def test_warns_if_a_preset_is_overridden_except_by_an_axis(
    place: str, warns: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    study = """
    [experiment]
    rounds = 2
    devices.count = 5
    problem.kind = "softmax-regression"
    [axis.method.coded]
    preset = "com-lad"
    [axis.size.dense]
    """
    file = tmp_path / "presets.toml"
    file.write_text(study.replace(place, f"{place}\ncompressor.kind = 'identity'"))

    main(["study", str(file), "--dry-run", f"--out={tmp_path / 'out'}"])

    assert ("preset-overridden" in codes(caplog)) == warns
