"""Warnings about the results of audits."""

from unittest.mock import Mock

import pytest
from support.samples import small

from comlad.rounds.device_settings import Devices
from comlad_server.audit.auditor import Auditor
from comlad_server.monitoring.advice.after.audits import audit_warnings
from comlad_server.records.findings import Finding
from comlad_server.training.hooks import HookFindings
from comlad_server.training.session import Session


@pytest.mark.parametrize(("caught", "warns"), [(2, False), (3, True)])
def test_warns_beyond_f_bans_without_counting_shared_keys(caught: int, warns: bool) -> None:
    bans = [Finding(device, round=0, kind="wrong", reason="") for device in range(caught)]
    bans.append(Finding(7, round=0, kind="key", reason=""))
    session = Session(small("devices.count=8", audit={}))
    (auditor,) = (hook for hook in session.hooks if isinstance(hook, Auditor))
    auditor.sanctions.apply_findings(bans)

    findings = auditor.add_findings(HookFindings())

    result = Mock(hook_findings=findings, review=Mock(devices=Devices(count=8, tolerate=2)))
    assert bool(list(audit_warnings(result))) == warns
