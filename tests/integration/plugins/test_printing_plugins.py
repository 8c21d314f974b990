"""A plug-in's output does not mix with the events that a launcher reads from the server."""

from pathlib import Path

import pytest
from support.samples import tables

import comlad

PLUGIN = """
from dataclasses import dataclass

print("loading", flush=True)

@dataclass(frozen=True)
class Talkative:
    def shortfall(self, n, f):
        return None

    def __call__(self, vectors, context):
        print('{"event": "aggregated"}', flush=True)
        return vectors.mean(axis=0)
"""


@pytest.mark.long
def test_a_networked_run_finishes_although_its_aggregator_prints(tmp_path: Path) -> None:
    file = tmp_path / "talkative.py"
    file.write_text(PLUGIN)
    experiment = tables(rounds=2, aggregator={"kind": f"{file}:Talkative"})

    finished = comlad.run(experiment, engine="processes", progress=False)

    assert finished.summary["rounds"] == 2
