import logging

import pytest

from comlad.errors import Notice, log_notice
from comlad_cli.study.waits import WaitSender, logging_waits
from comlad_deploy import waits


def test_a_later_run_is_named_only_if_it_keeps_waiting(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waits, "logger", logging.getLogger(f"{__name__}.worker"))
    sender = WaitSender()

    with logging_waits() as queue:
        sender.install(queue)
        for run_name, is_reminder in (("a", False), ("b", False), ("c", False), ("c", True)):
            sender.run_name = run_name
            notice = Notice("round-paused", "waiting", devices=(3,))
            log_notice(waits.logger, notice, extra={"is_reminder": is_reminder})
    waits.logger.removeHandler(sender)

    forwarded = [record for record in caplog.records if record.name.startswith("comlad_cli")]
    assert [record.getMessage() for record in forwarded] == ["a: waiting", "c: waiting"]
