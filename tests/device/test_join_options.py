"""The arguments of `comlad.join` fill in the options that comlad-device was not given."""

from argparse import Namespace
from typing import Any

import pytest

from comlad_device.cli import _fill_in_options


@pytest.mark.parametrize("seconds", [None, 0, 5])
def test_passes_on_any_connect_timeout_to_be_validated(seconds: int | None) -> None:
    unset: dict[str, Any] = dict.fromkeys(["server", "device", "keys", "connect_timeout"])
    options = Namespace(**unset, insecure=False)
    join_options = {"connect_timeout": seconds, "insecure": False}

    _fill_in_options(options, join_options)

    assert options.connect_timeout == seconds
