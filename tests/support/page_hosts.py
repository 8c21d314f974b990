"""Follow the steps of a page in docs/ for several hosts, each a directory of this machine."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

__all__ = ["complete", "follow", "make_hosts"]

# Copies between these directories, with the options of scp that the pages use.
SCP = f"""#!{sys.executable}
import shutil, sys
from pathlib import Path

hosts, *words = Path(sys.argv[0]).parent.parent, *sys.argv[1:]
words = [word for word in words if word != "-r"]

def local(word):
    host, colon, path = word.rpartition(".example.org:")
    return hosts / host / path if colon else Path(word)

*sources, target = map(local, words)
for source in sources:
    if source.is_dir():
        shutil.copytree(source, target / source.name)
    else:
        shutil.copy(source, target)
"""


def make_hosts(directory: Path, places: Iterable[str], page: str) -> None:
    """Make a directory for each place, with an scp between them.

    The first TOML block of the page becomes experiment.toml in "home", with 20 rounds.
    """
    for place in ("bin", *places):
        (directory / place).mkdir(exist_ok=True)
    (directory / "bin" / "scp").write_text(SCP)
    (directory / "bin" / "scp").chmod(0o755)
    experiment, *_ = re.findall(r"^```toml\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    experiment, changed = re.subn(r"(?m)^rounds = \d+$", "rounds = 20", experiment)
    assert changed == 1
    (directory / "home" / "experiment.toml").write_text(experiment)


@contextmanager
def follow(hosts: Path, place: str, block: str, port: int) -> Iterator[subprocess.Popen[str]]:
    """Run the commands of a code block in their place; all are killed when the context ends."""
    block = block.replace("server.example.org:5757", f"127.0.0.1:{port}").replace("5757", str(port))
    programs = f"{hosts / 'bin'}:{Path(sys.executable).parent}"
    with subprocess.Popen(
        ["bash", "-euc", block],
        cwd=hosts / place,
        env={**os.environ, "PATH": f"{programs}:{os.environ['PATH']}"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def complete(process: subprocess.Popen[str]) -> str:
    """Wait until the process has succeeded, and return its output."""
    output, errors = process.communicate()  # the test's own timeout ends a page that hangs
    assert process.returncode == 0, errors
    return output
