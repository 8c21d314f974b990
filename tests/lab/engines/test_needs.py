from pathlib import Path

import pytest
from support.notices import codes

import comlad

MODEL_BYTES = 8 * 2000


@pytest.mark.parametrize(("estimator", "warns"), [("plain", False), ("momentum", True)])
def test_an_in_process_run_counts_the_states_of_its_devices(
    estimator: str,
    *,
    warns: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("comlad.system.resources.available_memory", lambda: 20 * MODEL_BYTES)
    monkeypatch.setattr("comlad.system.resources.is_in_memory", lambda _: False)
    tables = {
        "rounds": 1,
        "devices": {"count": 5},
        "problem": {"kind": "quadratic", "dimension": 2000},
        "estimator": {"kind": estimator},
        "step": {"learning_rate": 0.01},
    }

    comlad.run(tables, out=tmp_path / "out", engine="inprocess", progress=False)

    assert ("low-memory" in codes(caplog)) == warns
