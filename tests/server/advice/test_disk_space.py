from pathlib import Path
from unittest.mock import Mock

import pytest
from support.notices import codes
from support.samples import FLOAT64, small

from comlad_server.advice import disk_space_warnings

MODEL_BYTES = 8 * 2000
PREPARED = small(
    "rounds=2",
    problem={"kind": "quadratic", "dimension": 2000},
    compressor=FLOAT64,
    estimator={"kind": "momentum"},
    step={"kind": "adam", "learning_rate": 0.1},
    downlink={"bits": 8},
)


def set_disk(monkeypatch: pytest.MonkeyPatch, *, free: int, total: int = 10**9) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(total=total, free=free))


# The results are two models. Each of three checkpoints has the model, two moments and the devices'
# copy, and in one process also the momentum of each device.
@pytest.mark.parametrize(
    ("options", "models"),
    [
        ({"saves_checkpoints": False}, 2),
        ({"saves_checkpoints": True}, 3 * 4),
        ({"saves_checkpoints": True, "runs_devices": True}, 3 * (4 + PREPARED.method.device_count)),
    ],
)
def test_warns_only_if_the_files_do_not_fit(
    options: dict[str, bool], models: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = tmp_path / "not" / "yet"

    set_disk(monkeypatch, free=models * MODEL_BYTES)
    assert disk_space_warnings(PREPARED, out, **options) == []

    set_disk(monkeypatch, free=models * MODEL_BYTES - 1)
    warnings = disk_space_warnings(PREPARED, out, **options)
    assert codes(warnings) == ["low-disk-space"]
    assert str(out) in warnings[0].text


def test_a_resumed_run_reuses_the_space_of_its_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "model.npy").write_bytes(bytes(MODEL_BYTES))
    set_disk(monkeypatch, free=MODEL_BYTES)

    assert disk_space_warnings(PREPARED, tmp_path, saves_checkpoints=False) == []


def test_does_not_warn_about_a_disk_that_hides_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_disk(monkeypatch, free=0, total=0)

    assert disk_space_warnings(PREPARED, tmp_path, saves_checkpoints=True) == []
