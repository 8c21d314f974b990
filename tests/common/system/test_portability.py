import io
import sys

import pytest
from support.command_lines import PROGRAMS


@pytest.mark.parametrize("program", ["comlad", "comlad-server"])
@pytest.mark.parametrize("errors", ["strict", "surrogateescape"])
def test_programs_escape_characters_that_a_pipe_cannot_encode(
    program: str, errors: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On Windows, a pipe has the system's code page and the handler "surrogateescape".
    pipe = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(pipe, "cp1252", errors))

    with pytest.raises(SystemExit):
        PROGRAMS[program](["--help"])
    print("ε", end="", flush=True)

    assert pipe.getvalue().endswith(rb"\u03b5")
