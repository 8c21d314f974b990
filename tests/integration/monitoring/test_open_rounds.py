"""A round that stays open is explained while it waits, on a terminal that shows a progress bar."""

import os
import re
import select
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import tomli_w
from support.cluster import PATIENCE_S, comlad, write_experiment_file
from support.paths import SCRIPTS

from comlad import save_initial

pty = pytest.importorskip("pty")
pytestmark = pytest.mark.integration

SCRIPT = SCRIPTS / "hanging_script.py"
WARNING = "the round stays open for device 1"
ERASE_LINE = "\x1b[2K"
API_CALL = "import comlad; comlad.run('experiment.toml', engine='processes')"


def terminal_output(command: list[str], directory: Path) -> str:
    """Run a command on a terminal. The hanging script continues only once it has been named."""
    reader, terminal = pty.openpty()
    variables = {**os.environ, "TERM": "xterm", "COLUMNS": "500"}
    output = b""
    with subprocess.Popen(
        command, cwd=directory, env=variables, stdout=terminal, stderr=terminal
    ) as process:
        os.close(terminal)
        try:
            while select.select([reader], [], [], PATIENCE_S)[0]:
                data = os.read(reader, 2**16)
                if not data:  # only Linux raises an error at the end
                    raise EOFError
                output += data
                if WARNING.encode() in output:
                    (directory / "release").touch()
        except OSError, EOFError:  # the command has closed the terminal
            process.wait(PATIENCE_S)
        finally:
            process.terminate()
            os.close(reader)
    assert process.returncode == 0, output.decode()
    return output.decode()


@pytest.mark.parametrize(
    "command",
    [
        comlad("run", "experiment.toml"),
        pytest.param(comlad("study", "study.toml"), marks=pytest.mark.long),
        pytest.param(comlad("bandwidth", "experiment.toml"), marks=pytest.mark.long),
        pytest.param([sys.executable, "-c", API_CALL], marks=pytest.mark.long),
    ],
    ids=["run", "study", "bandwidth", "python"],
)
def test_names_the_awaited_device_on_a_line_of_its_own(command: list[str], tmp_path: Path) -> None:
    initial = tmp_path / "initial.safetensors"
    save_initial({"w": np.zeros(4, np.float32)}, initial)
    script = [sys.executable, str(SCRIPT), str(tmp_path / "release")]
    tables = {
        "name": "experiment",
        "rounds": 3,
        "preset": "fedavg",
        "devices": {"count": 2, "deadline_s": 3, "command": script},
        "problem": {"kind": "script", "initial": str(initial), "weights": "equal"},
    }
    write_experiment_file(tmp_path, tables)
    study = {"name": "hang", "engine": "processes", "seeds": 1, "experiment": tables}
    (tmp_path / "study.toml").write_text(tomli_w.dumps(study))

    output = terminal_output(command, tmp_path)

    assert "━" in output
    (line,) = [line for line in output.splitlines() if WARNING in line]
    assert not re.search("[━╺╸]", line.rpartition(ERASE_LINE)[2])
