"""Run the Compose cluster on a Docker engine.

Tests use the installed Compose. With the settings `CURRENT`, they use the program that
CURRENT_COMPOSE names, if that variable is set.
"""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from support.paths import ROOT

SETTINGS = {
    "COMPOSE_PROJECT_NAME": f"comlad-test-{os.getpid()}",
    "COMLAD_IMAGE": os.environ.get("COMLAD_IMAGE", "comlad:test"),
    "DASHBOARD_PORT": "0",
}
IMAGE = SETTINGS["COMLAD_IMAGE"]
CURRENT = {}
if program := os.environ.get("CURRENT_COMPOSE"):
    CURRENT["PATH"] = f"{Path(program).parent}{os.pathsep}{os.environ['PATH']}"


def run(*command: object, **settings: str) -> str:
    """The output of a command, which must succeed."""
    return completed(*command, **settings).stdout


def completed(*command: object, **settings: str) -> subprocess.CompletedProcess[str]:
    """Run a command, which must succeed."""
    done = subprocess.run(
        list(map(str, command)),
        cwd=ROOT / "deploy" / "compose",
        env={**os.environ, **SETTINGS, **settings},
        capture_output=True,
        text=True,
        check=False,
        timeout=1200,
    )
    assert done.returncode == 0, f"{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done


def compose(*words: object, **settings: str) -> str:
    """The stdout and stderr of docker compose, or of docker-compose if that is missing."""
    has_plugin = subprocess.run(["docker", "compose", "version"], capture_output=True, check=False)
    command = ["docker", "compose"] if has_plugin.returncode == 0 else ["docker-compose"]
    done = completed(*command, *words, **settings)
    return done.stdout + done.stderr


@contextmanager
def started_demo(out: Path, **settings: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run the demo in its own process group, with its output in out/log."""
    with (out / "log").open("wb") as log:
        process = subprocess.Popen(
            [ROOT / "deploy/compose/demo.sh"],
            cwd=out,
            env={**os.environ, **SETTINGS, "OUT": str(out), "LIMIT": "1200", **settings},
            stdout=log,
            stderr=log,
            start_new_session=True,
            # A background job of a shell inherits an ignored SIGINT, which bash cannot trap.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509 (no threads)
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
        process.wait()


def run_demo(out: Path, status: int = 0, /, **settings: str) -> str:
    """The output of a demo, which must exit with `status` and leave nothing behind."""
    with started_demo(out, **settings) as process:
        process.wait()
    output = (out / "log").read_text()
    assert process.returncode == status, output
    assert remaining_objects() == []
    return output


def wait_for_line(process: subprocess.Popen[bytes], out: Path, text: str) -> None:
    """Wait until a demo prints `text`. Its own time limit ends the wait otherwise."""
    while text not in (out / "log").read_text():
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout=0.1)
        assert process.returncode is None, (out / "log").read_text()


def report_in(out: Path) -> dict[str, Any]:
    result: dict[str, Any] = json.loads((out / "report.json").read_text())
    return result


def remaining_objects() -> list[str]:
    """Containers, volumes and networks of this test's project."""
    label = f"label=com.docker.compose.project={SETTINGS['COMPOSE_PROJECT_NAME']}"
    kinds = (["ps", "--all"], ["volume", "ls"], ["network", "ls"])
    return [line for kind in kinds for line in run("docker", *kind, "-qf", label).splitlines()]


def in_process(out: Path, *options: str) -> str:
    """Replay a run in one process inside the image, and return the model's digest."""
    mounted = f"{out / 'run'}:/run-to-repeat:ro"
    repeated = run(
        *("docker", "run", "--rm", "--network=none", f"--volume={mounted}"),
        *(SETTINGS["COMLAD_IMAGE"], "comlad", "run", "/run-to-repeat/experiment.toml", "--json"),
        *("--engine=inprocess", "--out=/tmp/again", "--replay=/run-to-repeat/rounds.jsonl"),
        *options,
    )
    digest: str = json.loads(repeated)["model_sha256"]
    return digest
