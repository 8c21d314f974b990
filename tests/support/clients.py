"""Device clients that run inside the test's process."""

from typing import Any

from comlad_device.byzantine import _byzantine_options, _parser
from comlad_device.client.client import Client
from comlad_device.client.options import ClientOptions


def new_client(*arguments: Any, **options: Any) -> Client:
    """A client without a script; the arguments are those of `ClientOptions`."""
    return Client(ClientOptions(*arguments, **options))


def attacker_options(*arguments: str) -> ClientOptions:
    """The options of comlad-byzantine with these arguments, as device 0."""
    options = _parser().parse_args(["--server=localhost:1", "--device=0", *arguments])
    return _byzantine_options(options)
