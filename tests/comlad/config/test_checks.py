import pytest
from expected_errors import raises

from comlad.config import error_context, require


def test_error_context_prefixes_the_message_and_the_key() -> None:
    with raises("invalid-value", "coding.load") as caught, error_context("[coding]"):
        require(False, "load", 0, "must be 1")

    assert str(caught.value).startswith("[coding] load")


def test_error_context_leaves_other_errors_as_they_are() -> None:
    with pytest.raises(KeyError, match=r"^'load'$"), error_context("[coding]"):
        raise KeyError("load")
