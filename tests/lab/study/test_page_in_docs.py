"""The examples of docs/guides/studies.md."""

import re
from pathlib import Path

from study_samples import EXPERIMENT, made_up, result

from comlad_lab.study import read_study
from comlad_lab.study._cells import Cells
from comlad_lab.study._claims import judge

PAGE = (Path(__file__).parents[3] / "docs/guides/studies.md").read_text("utf-8")


def block(language: str) -> str:
    found = re.search(f"```{language}\n(.*?)```", PAGE, re.DOTALL)
    assert found is not None
    return found[1]


def test_describe_a_study_with_claims(tmp_path: Path) -> None:
    (tmp_path / "base.toml").write_text(EXPERIMENT.replace("[experiment]", ""))
    (tmp_path / "my_claims.py").write_text(block("python"))
    (tmp_path / "study.toml").write_text(f'claims = "my_claims.py"\n{block("toml")}')

    study = read_study(tmp_path / "study.toml")
    results = made_up(study, lambda load, *_: result(accuracy=[0.1, 0.5 if load == "d = 1" else 1]))

    (verdict,) = judge(results)
    assert verdict.measured == "accuracy with d = 1 / with d = 3: 0.500 ± 0.000 (5 of 5 seeds)"
    assert [*Cells(results, study.tables[0]).table] == [("d = 1",), ("d = 3",)]
