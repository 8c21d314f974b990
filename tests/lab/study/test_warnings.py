"""A study prints only the warnings that put a number in doubt."""

from dataclasses import replace
from pathlib import Path

import pytest
from support.notices import codes
from support.study_samples import AXES, made_up, result, study_of

from comlad.errors import Notice
from comlad_lab.study import Report


def test_prints_doubts_and_unknown_warnings_and_saves_all(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    doubts = ["attack-did-not-arrive", "test-set-in-training-data", "not-classified-yet"]
    notices = [Notice(code, f"text of {code}") for code in (*doubts, "undefended", "loss-unstable")]
    run = replace(result(accuracy=[0.1, 0.5]), notices=notices)
    results = made_up(study_of(tmp_path, AXES), lambda *_: run)

    results.log_warnings(tmp_path)

    page = Report(results).page()
    assert codes(caplog) == [*doubts, "warnings-in-report"]
    assert f"{tmp_path / 'rules.md'} for 2 warnings" in caplog.messages[-1]
    assert all(notice.text in page for notice in notices)
