"""The panel of gradient coding has the subsets on which the devices have really trained."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.loopback import loopback_server, run_on_loopback
from support.parity import run_simulated
from support.run_files import RunFiles
from support.samples import small

from comlad.algorithms.coding import Cyclic
from comlad.rounds.permutation import draw_tasks
from comlad.rounds.stages.local_update import LocalUpdate
from comlad.rounds.stages.task_batch import TaskBatch
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_server.monitoring.dashboard.coding import describe_round
from comlad_server.monitoring.dashboard.contents import RunContents
from comlad_server.monitoring.tracker import StatusTracker
from comlad_server.records.reader import RunReader
from comlad_server.records.round_record import RoundRecord
from comlad_server.records.summary import Summary

pytestmark = pytest.mark.central

Computed = dict[tuple[int, int], list[int]]  # the ascending subsets, by round and device

DENSE = 'compressor={kind="identity",dtype="float64"}'
HONEST = {"devices": {"count": 6}, "attack": None}


@dataclass(frozen=True)
class EverySecond(Cyclic):
    """A custom code whose subsets are not consecutive."""

    def subsets(self, tasks: Any, permutation: Any) -> Any:
        return permutation.take(tasks[:, None] + 2 * np.arange(self.load), mode="wrap")


@pytest.fixture
def computed(monkeypatch: pytest.MonkeyPatch) -> Computed:
    """The subsets whose gradients the devices of this process compute during the test."""
    subsets: Computed = {}
    coded_gradients = LocalUpdate._coded_gradients

    def observed(stage: LocalUpdate, batch: TaskBatch, model: Any) -> Any:
        for device, row in zip(batch.devices, batch.subsets.tolist(), strict=True):
            subsets[batch.round, device] = sorted(row)
        return coded_gradients(stage, batch, model)

    monkeypatch.setattr(LocalUpdate, "_coded_gradients", observed)
    return subsets


def drawn_rounds(out: Path) -> Iterator[dict[str, Any]]:
    """The panel after each round that has one."""
    run = RunReader(out)
    for record in run.read():
        if record.assignment is not None:
            yield describe_round(last_assigned_round(run), run.experiment["coding"])


def last_assigned_round(run: RunReader) -> RoundRecord:
    record = run.last_assigned_round()
    assert record is not None
    return record


def subsets_in(panel: dict[str, Any], device: int) -> list[int]:
    spans = panel["devices"][device]["spans"]
    return sorted(subset for start, end in spans for subset in panel["permutation"][start:end])


def check_rounds(out: Path, computed: Computed) -> set[str]:
    """Compare all drawn rounds with the computed subsets, and return the outcomes in them."""
    outcomes = set()
    for panel in drawn_rounds(out):
        for device, row in enumerate(panel["devices"]):
            outcomes.add(row["outcome"])
            trained_on = computed.get((panel["round"], device), [])
            if row["outcome"] == "accepted":
                assert subsets_in(panel, device) == trained_on != []
            elif trained_on:
                assert subsets_in(panel, device) == trained_on
    return outcomes


@pytest.mark.parametrize(
    "settings",
    [
        ["coding.tasks=redrawn"],
        ["coding.tasks=fixed"],
        ["coding.load=6"],
        ["downlink.permutation=own"],
        ['coding={kind="draco-cyclic",load=3}', DENSE],
        ['coding={kind="draco-repetition",load=3}', DENSE],
    ],
    ids=" ".join,
)
@pytest.mark.parametrize(
    "run", [run_simulated, pytest.param(run_on_loopback, marks=pytest.mark.long)]
)
def test_draws_the_computed_subsets(
    settings: list[str], run: Any, computed: Computed, tmp_path: Path
) -> None:
    run(small(*settings, **HONEST), tmp_path, per_process=2)

    assert check_rounds(tmp_path, computed) == {"accepted"}
    assert RunContents(tmp_path).view()["coding"]["round"] == 2


def test_draws_a_custom_code_without_loading_it(computed: Computed, tmp_path: Path) -> None:
    coding = {"kind": f"{__file__}:EverySecond", "load": 2}
    prepared = small(coding=coding, **HONEST)

    run_simulated(prepared, tmp_path)

    assert check_rounds(tmp_path, computed) == {"accepted"}
    run = RunReader(tmp_path)
    list(run.read())
    last = last_assigned_round(run)
    assert len(describe_round(last, {"kind": "not installed"})["devices"][0]["spans"]) == 2


@pytest.mark.parametrize(
    ("settings", "outcomes"),
    [
        (["devices.per_round=5"], {"not sampled"}),
        (['attack={kind="crash",since=1}'], {"missing"}),
        (["attack.kind=non-finite"], {"rejected"}),
        (["audit.per_round=7"], {"excluded"}),
    ],
)
def test_tells_which_tasks_have_counted(
    settings: list[str], outcomes: set[str], computed: Computed, tmp_path: Path
) -> None:
    run_simulated(small("devices.count=7", *settings), tmp_path)

    assert check_rounds(tmp_path, computed) == {"accepted", *outcomes}


def test_draws_reassigned_subsets(computed: Computed, tmp_path: Path) -> None:
    settings = ["rounds=6", "coding.load=1", "coding.tasks=redrawn", "attack.kind=crash"]
    prepared = small(*settings, audit={})
    run_simulated(prepared, tmp_path)

    seed = prepared.experiment.seed
    planned = [draw_tasks(prepared.method, seed, round)[1].tolist() for round in range(6)]
    assert check_rounds(tmp_path, computed) == {"accepted", "missing"}
    assert [panel["permutation"] for panel in drawn_rounds(tmp_path)] != planned


def test_draws_the_rounds_around_a_rollback(computed: Computed, tmp_path: Path) -> None:
    audit = {"per_round": 1}
    summary = run_simulated(small("rounds=10", "devices.count=7", audit=audit), tmp_path)

    assert summary["audit"]["rollbacks"][0]["discarded"] > 0
    assert check_rounds(tmp_path, computed) == {"accepted", "excluded"}


def test_names_a_round_that_was_rolled_back(tmp_path: Path) -> None:
    run = RunFiles(tmp_path)
    run.configure(coding={"kind": "cyclic", "load": 2})
    rollback = {"round": 1, "devices": [0], "recomputed": 2, "found": True}
    run.add({"assignment": {"tasks": [0, 1, 2], "permutation": [2, 0, 1]}})
    before = RunContents(tmp_path).view()["coding"]

    run.add({"rollback": rollback | {"restored": 0, "discarded": 2}})

    assert not before["rolled_back"]
    assert RunContents(tmp_path).view()["coding"]["rolled_back"]


def test_follows_a_resumed_run(computed: Computed, tmp_path: Path) -> None:
    contents = RunContents(tmp_path)
    settings = RunSettings(checkpoint_every=1, resume=True)
    run_prepared(small("coding.tasks=rotating"), tmp_path, settings)
    before = contents.view()["coding"]

    run_prepared(small("coding.tasks=rotating", "rounds=5"), tmp_path, settings)

    # The panel shows the last of 3 and then 5 rounds, counted from 0.
    assert (before["round"], contents.view()["coding"]["round"]) == (2, 4)
    assert check_rounds(tmp_path, computed) == {"accepted"}


@pytest.mark.long
def test_marks_a_device_that_has_disconnected(computed: Computed, tmp_path: Path) -> None:
    prepared = small("rounds=1000000", "evaluation.distances=1", "devices.deadline_s=0.2", **HONEST)
    with loopback_server(prepared, tmp_path) as server, server.devices(range(5)):
        with server.devices([5]):
            server.wait_for_reply(5)
        server.wait_for_rounds(4)
        server.stop()

    assert check_rounds(server.out, computed) == {"accepted", "missing"}


def test_has_the_bytes_and_the_influence_of_its_round(tmp_path: Path) -> None:
    run_simulated(small(), tmp_path)
    line = json.loads((tmp_path / "rounds.jsonl").read_text().splitlines()[-1])

    finished = RunContents(tmp_path).view()["coding"]
    (tmp_path / "summary.json").unlink()

    rows = finished["devices"]
    assert [row["sent"] for row in rows] == line["devices"]["up"]["payload"]
    assert [row["influence"] for row in rows] == line["replies"]["influence"]
    assert RunContents(tmp_path).view()["coding"] == finished


def test_is_absent_without_coding(tmp_path: Path) -> None:
    run_simulated(small(coding=None), tmp_path)

    assert RunContents(tmp_path).view()["coding"] is None
    assert "assignment" not in (tmp_path / "rounds.jsonl").read_text()


def test_records_two_numbers_per_device_and_only_in_measured_rounds(tmp_path: Path) -> None:
    prepared = small("rounds=35")
    summary = run_simulated(prepared, tmp_path)

    lines = [json.loads(line) for line in (tmp_path / "rounds.jsonl").read_text().splitlines()]
    # The server measures the first 20 rounds, every tenth round, and the last round.
    assert [line["round"] for line in lines if "assignment" in line] == [*range(20), 29, 34]
    assert lines[0]["assignment"].keys() == {"tasks", "permutation"}

    # A restarted server reads both kinds of line.
    tracker = StatusTracker(prepared.experiment, None)
    tracker.restore(RunReader(tmp_path).read(), Summary.from_json(summary))
    assert tracker.status().closed_rounds == 35
