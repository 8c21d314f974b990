import pytest
from support.reply_samples import DECLINED

from comlad.errors import MessageError
from comlad.rounds.script_reports import is_version
from comlad.rounds.stages.failure import Failure, FailureReason
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import WORKING, ReadyClaims, encode_ready, parse_ready
from comlad.wire.failures import encode_declined, parse_declined, parse_failure


def declined(reason: int, text: str = "") -> bytes:
    failure = pb.Failure(reason=reason, text=text)  # type: ignore[arg-type]
    return pb.TrainRequest(declined=pb.Declined(failure=failure)).SerializeToString()


def test_a_declined_without_a_reason_means_skipped() -> None:
    assert parse_declined(DECLINED) == Failure(FailureReason.SKIPPED)


def test_an_honest_text_of_any_length_fits() -> None:
    failure = Failure(FailureReason.NON_FINITE, "\U0001f600" * 5000 + "\ud800")

    # A text is cut to 200 characters, including the ellipsis.
    assert parse_declined(encode_declined(failure)).text == "\U0001f600" * 199 + "…"


def test_sanitizes_a_hostile_text() -> None:
    message = pb.Failure(reason=pb.FAILURE_REASON_SIGNAL, text="a\nb\x1b\u202e\u2028" + "c" * 9999)

    text = parse_failure(message, ends_script=True).text

    assert text.startswith("a�b���c")
    assert len(text) == 200


@pytest.mark.parametrize(
    "data",
    [
        declined(pb.FAILURE_REASON_UNSPECIFIED),
        declined(pb.FAILURE_REASON_EXCEPTION),
        declined(99),
        DECLINED + WORKING,
    ],
    ids=["no reason", "a crash", "unknown reason", "two events"],
)
def test_refuses_an_invalid_declined(data: bytes) -> None:
    with pytest.raises(MessageError):
        parse_declined(data)


@pytest.mark.parametrize("version", ["=cmd", "-1", "a b", "a\n", "a<b>", "é", "a" * 65])
def test_refuses_a_version_that_could_be_markup_or_a_formula(version: str) -> None:
    ready = encode_ready(ReadyClaims(script_version=version))

    with pytest.raises(MessageError, match="script_version"):
        parse_ready(ready, 1, needs_samples=False)


def test_a_version_must_be_a_string() -> None:
    assert is_version("1")
    assert not is_version(1)


def test_a_declined_is_limited_to_1_kib() -> None:
    largest = declined(pb.FAILURE_REASON_SKIPPED, "x" * 1012)

    assert len(largest) == 1024
    assert parse_declined(largest).reason is FailureReason.SKIPPED
    with pytest.raises(MessageError, match="limit"):
        parse_declined(declined(pb.FAILURE_REASON_SKIPPED, "x" * 1013))
