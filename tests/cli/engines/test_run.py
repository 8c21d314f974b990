"""The in-process engine's results."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from numpy.typing import NDArray
from support.notices import only_notice
from support.samples import small
from support.scripts.marker_attack import marked

from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.run import RunSettings, run_inprocess
from comlad_server.records.round_record import model_sha256
from comlad_server.setup.prepare import prepare
from comlad_server.storage.result_files import ResultFiles


def test_summary_and_model_agree_if_an_evaluation_fails(tmp_path: Path) -> None:
    evaluations = iter([1.0, 1.0, 1.0])

    def evaluate(model: NDArray[np.float64]) -> Mapping[str, float]:
        return {"loss": next(evaluations)}  # fails after the third round

    prepared = replace(small("rounds=5"), evaluation_objective=SimpleNamespace(evaluate=evaluate))
    with ResultFiles(tmp_path, prepared) as results, pytest.raises(StopIteration):
        run_inprocess(prepared, results, RunSettings())

    summary = json.loads((tmp_path / "summary.json").read_text("utf-8"))
    assert summary["rounds"] == 2
    assert summary["model_sha256"] == model_sha256(np.load(tmp_path / "model.npy"))


def test_the_warning_about_a_rollback_names_its_device(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    prepared = prepare(read_experiment(marked(3, 11)))

    with ResultFiles(tmp_path, prepared) as results:
        run_inprocess(prepared, results, RunSettings())

    assert only_notice(caplog, "rollback").devices == (1,)
