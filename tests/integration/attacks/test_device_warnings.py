"""The warning about distorted weights, in whole runs."""

from pathlib import Path
from typing import Any

import pytest
from support.notices import codes, only_notice
from support.scripts import sampling_script

import comlad

pytestmark = [pytest.mark.integration, pytest.mark.long]


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    comlad.save_initial(sampling_script.new_model(), "initial.safetensors")


def experiment(seeds: str, **tables: Any) -> dict[str, Any]:
    command = ["python", sampling_script.__file__, *seeds.split()]
    devices = {"count": len(seeds.split()), "command": command, **tables.pop("devices", {})}
    problem = {"kind": "script", "initial": str(Path("initial.safetensors").absolute())}
    defaults = {"name": "sampling", "rounds": 2, "preset": "fedavg", "problem": problem}
    return defaults | {"devices": devices, "aggregator": {"kind": "trimmed-mean"}} | tables


def simulate(tables: dict[str, Any], **options: Any) -> dict[str, Any]:
    return comlad.run(tables, engine="inprocess", progress=False, **options).summary


def test_verified_counts_undo_the_effect_of_a_false_small_count() -> None:
    seeds = "0:1000 1:1000 2:1000 3:10 4:1"
    verified = {"tolerate": 1, "samples": [1000, 1000, 1000, 10, 1000]}

    distorted = simulate(experiment(seeds, rounds=1, devices={"tolerate": 1}))
    fixed = simulate(experiment(seeds, rounds=1, devices=verified))

    warning = only_notice(distorted["weights"], "weight-capped")
    assert warning.devices == (0, 1, 2)
    assert "each weight is capped at 11, which is 25 % of the total" in warning.text
    assert fixed["site_table"][3]["weight"] == 10 / 3011
    assert "weight-capped" not in codes(fixed["weights"])
