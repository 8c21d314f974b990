"""Device clients that run inside the test's process."""

from typing import Any

from comlad_device.client import Client, ClientOptions


def new_client(*arguments: Any, **options: Any) -> Client:
    """A client without a script; the arguments are those of `ClientOptions`."""
    return Client(ClientOptions(*arguments, **options))
