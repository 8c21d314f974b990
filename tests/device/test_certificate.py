import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from comlad_deploy.keys import make_keys
from comlad_device._certificate import warn_before_expiry


@pytest.mark.parametrize(("days", "lines"), [(15, 0), (13, 2)])
def test_warns_every_day_before_its_certificate_expires(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    days: int,
    lines: int,
) -> None:
    now = datetime.now(UTC)
    make_keys(tmp_path, 1, days=days, now=now)
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) == 2:
            raise asyncio.CancelledError

    monkeypatch.setattr(asyncio, "sleep", sleep)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(warn_before_expiry(tmp_path / "device-0"))

    end = f"{now + timedelta(days=days):%Y-%m-%d %H:%M} UTC"
    assert len(caplog.messages) == lines
    assert all(end in line and "device-0/cert.pem" in line for line in caplog.messages)
    assert slept == [86400.0] * 2
