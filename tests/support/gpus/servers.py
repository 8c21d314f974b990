"""A server for a training script with one device."""

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import comlad
from support.cluster import PATIENCE_S, serving


@contextmanager
def script_server(
    model: Any,
    tables: Mapping[str, Any] | None = None,
    *,
    keep_local: Sequence[str] = (),
) -> Iterator[dict[str, Any]]:
    """Serve a run that starts from `model`, and yield the keyword arguments of `comlad.join`.

    The server can run in the test's process, to outlive several scripts, or next to a script.

    Args:
        tables: Changes to the experiment, which has three rounds of the preset "fedavg".
    """
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        initial = directory / "initial.safetensors"
        comlad.save_initial(model, initial, keep_local=keep_local)
        experiment = {
            "name": "script",
            "rounds": 3,
            "preset": "fedavg",
            "devices": {"count": 1},
            "problem": {"kind": "script", "initial": str(initial)},
            **(tables or {}),
        }

        with serving(experiment, directory, fresh=True) as server:
            assert server.address, server.log()
            yield {
                "server": server.address,
                "device": 0,
                "connect_timeout": PATIENCE_S,
                "keep_local": keep_local,
            }
