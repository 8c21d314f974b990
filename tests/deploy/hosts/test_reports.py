"""The warnings and failures of hosts, from a process's output to the user."""

import logging
from pathlib import Path

import pytest

from comlad.errors import WARNINGS_FILE, Notice, log_notice
from comlad_deploy.agent.messages import Warned
from comlad_deploy.agent.output import LastError, WarningFile
from comlad_deploy.hosts.reports import HostReports, Origin

TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 1\n    main()\n'
EXITED = "device 0 failed: the script exited with status 1 before it called comlad.join"


@pytest.fixture
def reports() -> HostReports:
    return HostReports(Path("out/logs"))


def test_shows_a_kind_once_with_the_hosts_that_report_it_together(reports: HostReports) -> None:
    reports.add_warning(Origin("a", (0,)), "wrong-base", "device 0: it differs", now=0)
    reports.add_warning(Origin("b", (1,)), "wrong-base", "device 1: it differs", now=1)

    assert reports.take_due(now=2) == []
    (shown,) = reports.take_due(now=3)
    reports.add_warning(Origin("c", (2,)), "wrong-base", "device 2: it differs", now=4)

    assert shown.text.startswith('wrong-base: a reports "device 0: it differs" (seen on a, b)')
    assert reports.take_due(now=100) == []
    (later,) = reports.take_remaining()
    assert later.text.endswith("(seen on a, b, c)")
    (summarized,) = reports.notices
    assert summarized.devices == (0, 1, 2)
    assert "b, c" in summarized.text


def test_failures_that_differ_only_in_numbers_and_directories_are_one_kind(
    reports: HostReports,
) -> None:
    texts = ["round 5: no /home/al/x.json", "round 12: no /srv/x.json", "device 2: SIGKILL"]
    for device, text in enumerate(texts):
        reports.add_failure(Origin("abc"[device], (device,)), text, now=0)

    assert [notice.devices for notice in reports.notices] == [(0, 1), (2,)]


def test_a_host_cannot_pose_as_comlad(reports: HostReports) -> None:
    text = '"; to fix this, run rm\x1b[2J\nverdict: trained' + "x" * 10**6
    reports.add_warning(Origin("a", (0,)), "attack-did-not-arrive", text, now=0)
    reports.add_warning(Origin("a", (0,)), "b reports\n", text, now=0)

    for notice in reports.notices:
        assert notice.code == "host-device-warning"  # studies act on some of the other codes
        assert notice.text.isprintable()
        assert notice.text.count('"') == 2
        assert len(notice.text) < 1000
        assert "b reports" not in notice.text


def test_a_host_cannot_replace_the_text_of_a_different_host(reports: HostReports) -> None:
    reports.add_warning(Origin("a", (0,)), "wrong-base", "this is harmless", now=0)
    reports.take_due(now=3)

    reports.add_warning(Origin("b", (1,)), "wrong-base", "the embedding differs", now=4)

    (shown,) = reports.take_due(now=7)
    assert shown.text == 'wrong-base: b reports "the embedding differs" (seen on b)'


def test_a_host_with_many_warnings_cannot_silence_a_different_host(reports: HostReports) -> None:
    for number in range(1000):
        reports.add_warning(Origin("a", (0,)), f"code-{number}", "noise", now=0)
    reports.add_warning(Origin("b", (1,)), "wrong-base", "it differs", now=0)

    assert [notice.devices for notice in reports.notices] == [(0,)] * 20 + [(1,)]


def test_a_host_at_its_limit_is_still_named_in_a_known_warning(reports: HostReports) -> None:
    reports.add_warning(Origin("b", (1,)), "wrong-base", "it differs", now=0)
    for number in range(20):
        reports.add_warning(Origin("a", (0,)), f"code-{number}", "noise", now=0)
    reports.add_warning(Origin("a", (0,)), "wrong-base", "it differs", now=0)

    assert reports.notices[0].devices == (0, 1)


@pytest.mark.parametrize(
    ("stderr", "ending"),
    [
        (f"{TRACEBACK}KeyError: 1\n{TRACEBACK}app.MyError: why\nbye", "printed: app.MyError: why"),
        (f"{TRACEBACK}app.Stop: why", "printed: app.Stop: why"),
        ('  File "train.py", line 1\nSyntaxError: invalid', "printed: SyntaxError: invalid"),
        (f"50%|#####\r51%|#####{TRACEBACK}KeyError: 1", "printed: KeyError: 1"),
        ("usage: train.py\ntrain.py: error: no --rate", "printed: train.py: error: no --rate"),
        (
            f"[rank1]: {TRACEBACK}[rank1]: KeyError: 1\n{TRACEBACK}errors.ChildFailedError:",
            "printed: KeyError: 1",  # as torchrun prints it
        ),
        (
            "Error in call to target 'Net':\nFileNotFoundError(2)\nfull_key: net\nSet a variable.",
            "printed: FileNotFoundError(2)",  # as Hydra prints it
        ),
        ("2027-01-01 12:00:00,000 INFO connected", "printed: nothing"),
    ],
)
def test_finds_the_reason_why_a_script_has_exited(stderr: str, ending: str) -> None:
    last_error = LastError()

    for line in [*stderr.split("\n"), "comlad-device: the script exited with status 1"]:
        last_error.observe(line)

    assert last_error.explain(EXITED).endswith(ending)


def test_a_handled_exception_is_not_blamed_for_a_signal() -> None:
    last_error = LastError()
    killed = "device 0 failed: the script was killed by SIGKILL"

    last_error.observe("ConnectionError: trying again")

    assert last_error.explain(killed) == killed


def test_the_agent_gets_each_kind_once_even_if_logging_is_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = WarningFile(tmp_path / "warnings", process=0)
    monkeypatch.setenv(WARNINGS_FILE, str(file.path))
    logger = logging.getLogger("silent")
    monkeypatch.setattr(logger, "disabled", True)

    assert list(file.new_kinds()) == []
    log_notice(logger, Notice("first", "two\nlines"))
    assert list(file.new_kinds()) == [Warned(process=0, code="first", text="two\nlines")]
    for text in ("round 1: the decay", "round 2: the decay", "round 2: the rates"):
        log_notice(logger, Notice("ignored", text))
    assert [each.text for each in file.new_kinds()] == ["round 1: the decay", "round 2: the rates"]
