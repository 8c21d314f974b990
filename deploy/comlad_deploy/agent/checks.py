"""Check before a run that a host has the necessary packages, programs and route."""

import os
import re
import shutil
import socket
import ssl
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from comlad_deploy.subprocesses import run_captured

# A firewall may drop a probe without an answer. This leaves time for a retry on a slow link.
_PROBE_TIMEOUT_S = 5.0
# A handshake may compete with the traffic of the rounds.
_HANDSHAKE_TIMEOUT_S = 20.0
_PRINT_GPU_COUNT = "\nif hasattr(torch, 'cuda'): print('\\ngpus:', torch.cuda.device_count())"


class Imports(NamedTuple):
    """The result of importing modules.

    Attributes:
        error: The last line of the error, or "" if there is none.
        versions: The versions that are known, by module.
        gpu_count: The number of GPUs that PyTorch finds, if it is among the modules.
    """

    error: str = ""
    versions: Mapping[str, str] = {}
    gpu_count: int | None = None


async def import_modules(modules: Sequence[str], variables: Mapping[str, str]) -> Imports:
    """Import modules in a separate process, which has these additional environment variables."""
    if not modules:
        return Imports()

    code = f"import {', '.join(modules)}"
    if "torch" in modules:
        code += _PRINT_GPU_COUNT
    process = await run_captured(sys.executable, "-P", "-c", code, env={**os.environ, **variables})
    if process.returncode != 0:
        last_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        return Imports(error=last_line or f"exit status {process.returncode}")

    versions = {}
    for module in modules:
        with suppress(metadata.PackageNotFoundError):
            versions[module] = metadata.version(module)
    printed = re.search(rb"^gpus: (\d+)", process.stdout, re.MULTILINE)
    return Imports(versions=versions, gpu_count=int(printed[1]) if printed else None)


def missing_programs(programs: Sequence[str]) -> list[str]:
    return [program for program in programs if shutil.which(os.path.expanduser(program)) is None]


def is_reachable(host: str, port: int, greeting: bytes) -> bool:
    """Return True if a TCP connection to an address succeeds, and begins with these bytes."""
    try:
        with (
            socket.create_connection((host, port), _PROBE_TIMEOUT_S) as connection,
            connection.makefile("rb") as stream,
        ):
            return stream.read(len(greeting)) == greeting
    except OSError:
        return False


def reaches_server(host: str, port: int, keys: Path) -> bool:
    """Return True if a TLS handshake with a device's keys finds the run's server at an address."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the CA is used for only one server
    context.set_alpn_protocols(["h2"])
    context.load_verify_locations(keys / "ca.pem")
    context.load_cert_chain(keys / "cert.pem", keys / "key.pem")
    try:
        with socket.create_connection((host, port), _PROBE_TIMEOUT_S) as connection:
            connection.settimeout(_HANDSHAKE_TIMEOUT_S)
            context.wrap_socket(connection).close()
    except OSError:
        return False
    return True
