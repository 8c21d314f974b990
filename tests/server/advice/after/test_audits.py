"""Warnings about the results of audits."""

import pytest

from comlad.rounds import Devices
from comlad_server.advice._after._audits import _excess_ban_warnings
from comlad_server.records import Finding


@pytest.mark.parametrize(("caught", "warns"), [(2, False), (3, True)])
def test_warns_beyond_f_bans_without_counting_shared_keys(caught: int, warns: bool) -> None:
    bans = [Finding(device, round=0, kind="wrong", reason="") for device in range(caught)]
    bans.append(Finding(7, round=0, kind="key", reason=""))

    assert bool(_excess_ban_warnings(bans, Devices(count=8, tolerate=2))) == warns
