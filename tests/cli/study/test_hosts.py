"""The refusals, checks and cache of `comlad study --hosts`. See also test_hosts_acceptance.py."""

from pathlib import Path
from typing import Any

import pytest
from support.notices import codes
from support.study_samples import AXES, result, run_study, written
from support.systems import needs_posix

from comlad.config.overrides import Override
from comlad.errors import ConfigError
from comlad_cli.study.command import Changes
from comlad_cli.study.hosts import prepare_hosts
from comlad_cli.study.run_result import save_result
from comlad_cli.study.runner import Runner, RunOptions
from comlad_server.setup.prepared import PreparedRun

pytestmark = needs_posix("--hosts")


def plan(file: Path, *hosts: str) -> Runner:
    study = Changes(engine="processes", hosts=hosts).read(file)
    return Runner(study, file.parent / "out", RunOptions())


@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({"engine": "inprocess"}, "--hosts"),
        ({"on": "dask://localhost:1"}, "--hosts"),
        ({"overrides": [Override("network.profile", "lte")]}, "network"),
        ({"hosts": "a,a"}, "--hosts"),
    ],
)
def test_refuses_contradictory_options(tmp_path: Path, options: dict[str, Any], key: str) -> None:
    with pytest.raises(ConfigError, match="--hosts") as error:
        run_study(written(tmp_path), tmp_path / "out", **{"hosts": "a,b", **options})

    assert error.value.key == key
    assert not (tmp_path / "out").exists()


def test_different_hosts_share_no_cached_run(tmp_path: Path) -> None:
    file = written(tmp_path, seeds=1)
    choices = [(), ("a", "b"), ("b", "a"), ("a", "b=~/venv")]

    assert len({plan(file, *hosts).jobs[0].key for hosts in choices}) == len(choices)


def test_warns_of_cached_runs_and_needs_no_host_for_them(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    runner = plan(written(tmp_path), "unknown.invalid")
    for job in runner.jobs:
        save_result(tmp_path / f"out/runs/{job.key}.json", job.tables, result(loss=[2, 1]))

    assert len(runner.run().finished) == 2
    assert "host-runs-reused" in codes(caplog)


def test_checks_the_hosts_once_for_each_number_of_devices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts = []

    async def check_hosts(prepared: PreparedRun, hosts: tuple[str, ...]) -> int:
        counts.append(prepared.experiment.devices.count)
        return 1000

    monkeypatch.setattr("comlad_deploy.hosts.run.check_hosts", check_hosts)
    axes = AXES + '[axis.n]\n"6" = {}\n"12" = { devices.count = 12 }'

    uploaded_bytes = prepare_hosts(plan(written(tmp_path, axes), "a", "b").jobs)

    assert counts == [6, 12]
    assert uploaded_bytes == 2 * 1000


def test_the_report_quotes_the_hosts() -> None:
    command = Changes(hosts=("a", "b:2222")).command(Path("study.toml"))

    assert command == "comlad study study.toml --hosts a,b:2222"
