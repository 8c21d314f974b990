"""The progress of a slow run where there is no terminal."""

import logging
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from comlad_lab.output.progress import progress
from comlad_server.events.training import RoundProgress


def test_prints_lines_during_an_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    written = SimpleQueue[str]()
    monkeypatch.setattr("sys.stderr", Mock(isatty=lambda: False, write=written.put))
    monkeypatch.setattr("comlad_lab.output.progress._LINE_INTERVAL_S", 0.01)

    with progress("notes", 9, is_slow=True) as watch:
        watch(RoundProgress(round=1, metrics={"loss": 3.0, "perplexity": 20.5}))
        logging.getLogger("comlad.evaluation").info("evaluated 4 of 8 samples")
        line = next(text for text in iter(written.get, None) if "evaluated" in text)

    assert line.endswith("2 of 9 rounds: notes, loss 3, perplexity 20.5, evaluated 4 of 8 samples")
