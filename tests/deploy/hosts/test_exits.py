"""The exits on a host that count as failures, tested without SSH."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from support.samples import small
from support.summaries import summary_with

from comlad_deploy.hosts.host import Host
from comlad_deploy.hosts.plan import DeviceOptions, plan_hosts


@pytest.mark.parametrize(
    ("device", "absent", "is_failure"),
    [
        (4, [], False),
        (4, [4], True),
        (4, None, True),  # the run has not ended
        (0, [], True),
    ],
)
def test_only_an_attacker_that_has_completed_the_run_may_fail_afterward(
    tmp_path: Path, device: int, absent: list[int] | None, is_failure: bool
) -> None:
    prepared = small("devices.byzantine=[4]", attack={"command": ["false"]})
    (plan,) = plan_hosts(prepared, ["a"], DeviceOptions(1))
    host = Host(Mock(plan=plan), shared=Mock())
    host._directory = tmp_path
    if absent is not None:
        (tmp_path / "summary.json").write_text(summary_with(absent_at_end=absent).to_text())

    host._note_exit((device,), "exit status 1")

    assert bool(host.status.failures) == is_failure
