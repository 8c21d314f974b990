"""The progress of a run, with and without a terminal."""

import logging
import re
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from comlad_cli.output.progress import progress
from comlad_server.records.events.training import RoundProgress, TrainingContinued, TrainingStalled


def test_prints_lines_during_an_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    written = SimpleQueue[str]()
    monkeypatch.setattr("sys.stderr", Mock(isatty=lambda: False, write=written.put))
    monkeypatch.setattr("comlad_cli.output.progress._LINE_INTERVAL_S", 0.01)

    with progress("notes", 9, is_slow=True) as watch:
        watch(RoundProgress(round=1, metrics={"loss": 3.0, "perplexity": 20.5}))
        logging.getLogger("comlad.evaluation").info("evaluated 4 of 8 samples")
        line = next(text for text in iter(written.get, None) if "evaluated" in text)

    assert line.endswith("2 of 9 rounds: notes, loss 3, perplexity 20.5, evaluated 4 of 8 samples")


@pytest.mark.parametrize("has_returned", [False, True])
def test_a_stall_replaces_the_remaining_time(
    has_returned: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")

    with progress("notes", 9) as watch:
        watch(TrainingStalled(devices=[2], needed=1, reason="too few"))
        watch(RoundProgress(round=1, metrics={"loss": 3.0}))  # recorded after the stall began
        if has_returned:
            watch(TrainingContinued())

    last_line = capsys.readouterr().err.rpartition("2/9")[2]
    assert ("notes, loss 3" if has_returned else "notes, waiting for device 2") in last_line
    assert bool(re.search(r":[\d-]{2}:", last_line)) == has_returned
