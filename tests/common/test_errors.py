import grpc
import pytest

from comlad.errors import ComladError, ConfigError, MessageError, RoundError, Status


@pytest.mark.parametrize("status", Status)
def test_status_codes_are_those_of_grpc(status: Status) -> None:
    assert grpc.StatusCode[status.name].value[0] == status


@pytest.mark.parametrize("error", [ConfigError, MessageError, RoundError])
def test_every_error_is_a_comlad_error(error: type[Exception]) -> None:
    assert issubclass(error, ComladError)


def test_a_rejected_message_is_malformed_by_default() -> None:
    assert MessageError("reason").status is Status.INVALID_ARGUMENT
