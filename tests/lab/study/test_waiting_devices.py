"""`comlad study --listen`: what it refuses, and how it caches. test_federation.py runs one."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support.cluster import run_comlad
from support.notices import codes
from support.study_samples import AXES, EXPERIMENT, result

from comlad.config import parse_overrides
from comlad.errors import ConfigError
from comlad_lab.study import Changes, RunOptions
from comlad_lab.study._federation import WaitingDevices
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._report import StudyReport
from comlad_lab.study._runner import Runner

FEDERATION = WaitingDevices("127.0.0.1:5757")


def plan(directory: Path, text: str, changes: Changes) -> Runner:
    file = directory / "study.toml"
    file.write_text(text)
    return Runner(changes.read(file), directory / "out", RunOptions())


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (EXPERIMENT + '[axis.x]\na = {}\nb = { attack.kind = "alie" }', "attack"),
        (EXPERIMENT + "[axis.x]\na = {}\nb = { devices.byzantine = 2 }", "devices.byzantine"),
        (EXPERIMENT + '[network]\nprofile = "lte"', "network"),
        ('data = "site-{device}.csv"' + EXPERIMENT, "data"),
    ],
)
def test_refuses_settings_that_would_not_reach_the_devices(
    tmp_path: Path, text: str, key: str
) -> None:
    with pytest.raises(ConfigError, match="--listen") as error:
        plan(tmp_path, text, Changes(federation=FEDERATION))

    assert error.value.key == key


@pytest.mark.parametrize(
    ("listen", "message"),
    [("127.0.0.1:0", "needs the port"), ("0.0.0.0:5757", "pass --keys DIR")],
)
def test_refuses_an_address_that_is_unknown_or_unprotected(listen: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        WaitingDevices(listen)


def test_never_reuses_a_simulation_as_a_result_of_the_devices(tmp_path: Path) -> None:
    local = plan(tmp_path, EXPERIMENT + AXES, Changes(engine="processes"))
    federated = plan(tmp_path, EXPERIMENT + AXES, Changes(federation=FEDERATION))

    assert {job.key for job in local.jobs}.isdisjoint(job.key for job in federated.jobs)
    assert all(job.out == tmp_path / "out" / "runs" / job.key for job in federated.jobs)


@pytest.mark.parametrize(
    ("difference", "caveat"),
    [
        ({}, None),
        ({"script_versions": ["2.0"]}, "- b (seed 0): 2.0"),
        ({"closed": 1000}, "- b (seed 0): measured after"),
    ],
)
def test_lists_runs_that_are_not_comparable(
    tmp_path: Path, difference: dict[str, Any], caveat: str | None
) -> None:
    file = tmp_path / "study.toml"
    file.write_text(EXPERIMENT + "[axis.x]\na = {}\nb = { rounds = 7 }")
    study = Changes(seed=0, federation=FEDERATION).read(file)
    usual = replace(result(loss=[2.0, 1.0]), script_versions=["1.0"])
    runs: Any = {("a",): [usual], ("b",): [replace(usual, **difference)]}

    page = StudyReport(StudyResults(study, runs), "comlad study").page()

    assert caveat in page if caveat else "(seed 0)" not in page


@pytest.mark.parametrize(("quorum", "warns"), [(6, False), (5, True)])  # EXPERIMENT has 6 devices
def test_warns_if_a_run_may_continue_without_a_device(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, quorum: int, warns: bool
) -> None:
    changes = Changes(
        overrides=parse_overrides([f"devices.quorum={quorum}"]), federation=FEDERATION
    )

    plan(tmp_path, EXPERIMENT, changes).describe()

    assert ("variants-may-lack-devices" in codes(caplog)) == warns


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--listen=127.0.0.1:5757", "--jobs=2"], "--jobs cannot be combined with --listen"),
        (["--keys=keys"], "require --listen"),
    ],
)
def test_refuses_options_that_contradict_each_other(options: list[str], message: str) -> None:
    done = run_comlad("study", "fig4.toml", *options)

    assert done.returncode == 2
    assert message in done.stderr
