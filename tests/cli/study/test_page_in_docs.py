"""The example of docs/guides/studies.md."""

from support.example_copies import EXAMPLES
from support.study_samples import made_up, result

from comlad_cli.study.cells import Cells
from comlad_cli.study.claims import judge
from comlad_cli.study.file import read_study


def test_describes_a_study_with_claims() -> None:
    study = read_study(EXAMPLES / "digits" / "redundancy.toml")
    results = made_up(study, lambda load, *_: result(accuracy=[0.1, 0.5 if load == "d = 1" else 1]))

    (verdict,) = judge(results)
    assert verdict.measured == "accuracy, d = 1 / d = 3: 0.500 ± 0.000 (3 of 3 seeds)"
    assert [*Cells(results, study.tables[0]).table] == [("d = 1",), ("d = 3",)]
