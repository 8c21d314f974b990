"""Install the launcher's software on a bare host, and then become the agent.

The launcher sends the source of this module over SSH, so it may use only the standard library.

A *bundle* is a ZIP archive whose name identifies its contents. The host unpacks each bundle once,
to a directory of its cache. The conversation has these steps; `messages.py` defines the replies:

1. The host replies with its `Platform`.
2. The launcher sends a JSON line that names the software's bundles, and the host replies `Missing`.
3. The launcher sends each missing bundle in chunks: a line with the size, and that many bytes. An
   empty chunk ends a bundle. The host replies `Received` to each chunk.

An empty line is a heartbeat. Without any input, the alarm that the launcher's command has set ends
this process, and later the agent.
"""

import json
import os
import platform
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any
from zipfile import ZipFile

# Precedes each reply, because login scripts may print to the same stream.
REPLY_PREFIX = "@comlad "
# A cache entry is deleted after this time without use.
_UNUSED_S = 30 * 86400
# This runs in a new interpreter, because the bootstrap's own ignores PYTHONPATH and user packages.
_INSPECT_ENVIRONMENT = """
import importlib.metadata, json
packages = {}
for package in importlib.metadata.distributions():
    facts = package.metadata or {}
    packages.setdefault(facts.get("Name") or "", facts.get("Version") or "")
print("\\n" + json.dumps(packages))
"""


def main(silence_s: int) -> None:
    """Run the conversation. The host gives up after `silence_s` seconds without input."""
    signal.signal(signal.SIGALRM, lambda *_: sys.exit("the launcher has fallen silent"))
    libc, libc_version = platform.libc_ver()
    _reply(
        "Platform",
        system=sys.platform,
        machine=platform.machine(),
        glibc=libc_version if libc == "glibc" else "",
        abi=sysconfig.get_config_var("SOABI"),
        packages=_own_packages(),
    )

    request = json.loads(_read_line(sys.stdin.buffer, silence_s))
    packages = list(map(str, install_bundles(request["bundles"], sys.stdin.buffer, silence_s)))

    own_path = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    os.environ["PYTHONPATH"] = os.pathsep.join([*packages, *filter(None, own_path)])
    agent = [sys.executable, "-P", "-m", "comlad_deploy.agent", str(silence_s), *packages]
    os.execv(sys.executable, agent)


def install_bundles(names: Iterable[str], stream: IO[bytes], silence_s: int) -> list[Path]:
    """Ask for the bundles that are not in the cache, and return the directories of all of them.

    Raises:
        SystemExit: The launcher has left, or the cache cannot be written.
    """
    cache = cache_directory()
    bundles = [cache / name for name in names]
    try:
        missing = [index for index, bundle in enumerate(bundles) if not mark_as_used(bundle)]
        _reply("Missing", bundles=missing)
        for index in missing:
            _install(bundles[index], stream, silence_s)
    except OSError as error:
        fix = "make room there, or set XDG_CACHE_HOME on the host"
        sys.exit(f"cannot install comlad in {cache} ({error.strerror}); {fix}")
    return bundles


def cache_directory() -> Path:
    """The directory with the bundles of a host, or with the archives of a launcher."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "comlad/bundles")


def mark_as_used(entry: Path) -> bool:
    """Protect an entry of the cache from `delete_unused`. Return False if it does not exist."""
    try:
        os.utime(entry)
    except FileNotFoundError:
        return False
    return True


def delete_unused(cache: Path) -> None:
    """Delete the entries that have not been used for 30 days."""
    for entry in cache.glob("*"):
        with suppress(OSError):  # a different process may be deleting it
            if time.time() - entry.stat().st_mtime > _UNUSED_S:
                # Move it first, because an incomplete entry must not keep its name.
                with tempfile.TemporaryDirectory(dir=cache) as trash:
                    entry.rename(Path(trash, entry.name))


def _own_packages() -> dict[str, str]:
    """The versions of the host's own packages by name; empty if that fails."""
    command = [sys.executable, "-P", "-c", _INSPECT_ENVIRONMENT]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    try:
        return dict(json.loads(done.stdout.splitlines()[-1]))
    except IndexError, ValueError:
        return {}


def _install(bundle: Path, stream: IO[bytes], silence_s: int) -> None:
    """Receive a bundle, and unpack it. Its directory appears only once it is complete."""
    bundle.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=bundle.parent) as scratch:
        with open(Path(scratch, "bundle.zip"), "w+b") as file:
            while size := int(_read_line(stream, silence_s)):
                file.write(stream.read(size))
                _reply("Received")
            unpacked = Path(scratch, "unpacked")
            _unpack(ZipFile(file), unpacked, silence_s)

        try:
            unpacked.rename(bundle)
        except OSError:
            if not bundle.is_dir():  # otherwise a host with the same home directory was faster
                raise
    _reply("Received")


def _unpack(archive: ZipFile, directory: Path, silence_s: int) -> None:
    directory.mkdir()
    for member in archive.infolist():
        signal.alarm(silence_s)  # network file systems can be slow
        path = archive.extract(member, directory)
        os.chmod(path, member.external_attr >> 16)


def _read_line(stream: IO[bytes], silence_s: int) -> bytes:
    """Return the next line that is not a heartbeat, or exit if the launcher has left."""
    for line in stream:
        signal.alarm(silence_s)
        if line.strip():
            return line
    sys.exit()


def _reply(kind: str, **fields: Any) -> None:
    # The line break ends any unfinished line of a login script.
    print(f"\n{REPLY_PREFIX}{json.dumps({'type': kind, **fields})}", flush=True)


if __name__ == "__main__":
    main(silence_s=int(sys.argv[1]))
