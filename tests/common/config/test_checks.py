from pathlib import Path

import pytest
from support.expected_errors import raises

from comlad.config.checks import error_context, install_advice, require, require_packages


def test_error_context_prefixes_the_message_and_the_key() -> None:
    with raises("invalid-value", "coding.load") as caught, error_context("[coding]"):
        require(False, "load", 0, "must be 1")

    assert str(caught.value).startswith("[coding] load")


def test_error_context_leaves_other_errors_as_they_are() -> None:
    with pytest.raises(KeyError, match=r"^'load'$"), error_context("[coding]"):
        raise KeyError("load")


def test_names_each_missing_package_even_if_a_directory_has_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "only_a_directory").mkdir()
    monkeypatch.syspath_prepend(tmp_path)

    with raises("not-installed") as caught:
        require_packages("plotting", "numpy", "only_a_directory", "no_such_module")

    assert str(caught.value).endswith(install_advice("only_a_directory", "no_such_module"))
