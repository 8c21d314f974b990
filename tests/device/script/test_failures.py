import pytest

from comlad.rounds.stages.failure import Failure, FailureReason
from comlad_device.script.failures import FailureReports, failure_of_error, failure_of_exit

CRASH = Failure(FailureReason.EXCEPTION, "KeyError: patient 17")


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (KeyError("x"), "exception"),
        (KeyboardInterrupt(), "signal"),
        (SystemExit(0), "exited"),
        (None, "exited"),
    ],
)
def test_classifies_an_error(error: BaseException | None, reason: str) -> None:
    assert failure_of_error(error).reason == reason


@pytest.mark.parametrize(
    ("status", "has_joined", "reason"),
    [
        (-15, False, "signal"),
        (143, True, "signal"),  # from a shell around the script
        (None, True, "signal"),
        (1, False, "exception"),
        (2, False, "exited"),
        (0, True, "exited"),
    ],
)
def test_classifies_an_exit_status(status: int | None, has_joined: bool, reason: str) -> None:
    assert failure_of_exit(status, has_joined=has_joined).reason == reason


@pytest.mark.parametrize(("variable", "text"), [("", ""), ("0", ""), ("1", CRASH.text)])
def test_shares_the_text_only_if_the_site_opts_in(
    variable: str, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COMLAD_SHARE_ERRORS", variable)
    reports = FailureReports()
    delivered: list[Failure] = []

    reports.script_ended(CRASH)
    reports.deliver_to(delivered.append)

    expected = CRASH._replace(text=text)
    assert delivered == [expected]
    assert reports.take_fatal() == reports.of_message({"failure": CRASH}) == expected


def test_does_not_blame_a_script_that_the_device_has_ended() -> None:
    reports = FailureReports()
    delivered: list[Failure] = []
    reports.deliver_to(delivered.append)

    reports.close()
    reports.script_ended(CRASH)

    assert delivered == []
