"""The watchdog that ends the descendants of a killed process."""

import os
import select
import signal
import subprocess
import sys
from uuid import uuid4

import psutil
import pytest
from support.cluster import PATIENCE_S
from support.systems import needs_posix

from comlad.system.watchdog import end_marked_processes, watchdog

pytestmark = needs_posix("fork, sh and signals")

# The owner's forked child outlives it, and must not delay the watchdog.
OWNER = """
import os, subprocess, sys
from comlad.system.watchdog import watchdog
with watchdog() as variables:
    if os.fork() == 0:
        os.close(1)
        sys.stdin.read()
        os._exit(0)
    orphan = ["sh", "-c", "sleep 1000 &"]
    subprocess.run(orphan, env=os.environ | variables, start_new_session=True)
    print(flush=True)
    sys.stdin.read()
"""


@pytest.mark.integration
def test_ends_an_orphan_in_a_different_session() -> None:
    command = [sys.executable, "-c", OWNER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        owner.stdout.readline()

        owner.kill()

        is_readable, _, _ = select.select([owner.stdout], [], [], PATIENCE_S)
        assert is_readable, "the orphan still holds the pipe"


def test_kills_an_unmarked_descendant_that_ignores_sigterm() -> None:
    marker = f"TEST_{uuid4().hex}"
    script = "env -i sh -c 'trap \"\" TERM; echo; exec sleep 1000' & wait"
    environment = os.environ | {marker: "1"}
    with subprocess.Popen(["sh", "-c", script], env=environment, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        parent.stdout.readline()

        end_marked_processes(marker, grace_s=0)

        output, _ = parent.communicate(timeout=PATIENCE_S)  # ends with the descendant
    assert (parent.returncode, output) == (-signal.SIGTERM, b"")


def test_leaves_the_children_to_an_owner_that_is_alive() -> None:
    before = set(psutil.Process().children())
    with watchdog() as variables:
        child = psutil.Popen(["sleep", "1000"], env=os.environ | variables)

    started = set(psutil.Process().children()) - before
    child.kill()

    assert [process.pid for process in started] == [child.pid]
    assert child.wait() == -signal.SIGKILL
