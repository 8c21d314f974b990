"""Records of rounds and the summary of a run, as made and as written to files."""

import hashlib
import json
import math
from typing import Any

import numpy as np
import pytest
from msgspec.structs import asdict, replace
from support.run_events import CLAIMED, round_event
from support.samples import small
from support.summaries import session_summary

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.evaluation import MetricReport
from comlad.rounds.plan import ServerState
from comlad.rounds.stages.failure import Failure, FailureReason
from comlad.wire.diagnostics import Utilization
from comlad_server.coordinator import Membership
from comlad_server.ledger.accounts import Account, Purpose
from comlad_server.records.assignment import AssignmentRecord
from comlad_server.records.findings import Finding, RollbackRecord
from comlad_server.records.round_line import InfluenceSample
from comlad_server.records.round_record import AuditRecord, Participation, RoundRecord
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.progress.new_record import measure_replies
from comlad_server.training.round import RoundOutcome
from comlad_server.training.round_phases import ClosedRound
from comlad_server.training.session import Session


def record(model: float = 0.5) -> RoundRecord:
    """The record of a round that leads to a model with this value in each coordinate."""
    session = Session(small())
    state = ServerState(1, np.full(6, model))
    outcome = RoundOutcome(update_norm=math.hypot(*state.model))  # from x_0 = 0
    return session.progress.record(
        ClosedRound(session.open_round(), state, outcome, samples={}, absent=[])
    )


class TestRoundRecord:
    def test_describes_the_round_before_the_state(self) -> None:
        line = record().to_json()

        assert line["round"] == 0
        assert line["loss"] == small().objective.loss(np.full(6, 0.5))
        assert line["update_norm"] == pytest.approx(0.5 * math.sqrt(6))
        assert not line.keys() & {"skipped", "suspects", "stray", "recovered", "streams", "replies"}

    def test_is_read_back_as_it_was_written(self) -> None:
        line = round_event(0, 5, claimed=CLAIMED).record.to_json()
        line |= {"missing": [2, 4], "rejected": {"0": "a"}, "stray": [[2, "b"]], "recovered": [1]}
        line |= {"skipped": "no device replied", "suspects": [1, 3], "decode_failed": True}
        line |= {"accuracy": 0.5, "replies": {"distance": [None, 0.5, None, None, None]}}

        assert RoundRecord.from_text(json.dumps(line)).to_json() == line

    def test_loses_no_field_on_its_way_through_a_line(self) -> None:
        audit = AuditRecord(
            audited=(0,),
            findings=(Finding(device=0, round=2, kind="wrong", reason="it differs"),),
        )
        participation = Participation(
            missing=frozenset({1}),
            left_out=frozenset({1}),
            rejected={2: "too long"},
            recovered=frozenset({3}),
            samples={0: 40},
            participants=(0, 1, 2, 3),
            excluded=frozenset({4}),
            audit=audit,
            rollback=RollbackRecord(round=2, devices=[0], recomputed=1, found=True),
            steps={0: 5},
            too_late={1: 1},
            reports={0: MetricReport(2, {"loss": 0.5}, ("recall",))},
            membership=Membership(count=5, retired=(4,)),
            absent_at_draw=2,
            declined=frozenset({1}),
        )
        written = RoundRecord(
            round=2,
            update_norm=0.5,
            participation=participation,
            bytes={"up": {"payload": 8}},
            device_bytes={"up": {"payload": [8, 0, 0, 0, 0]}},
            metrics={"loss": 0.25, "recall": 0.75},
            stream_bytes=[{"devices": [0, 1], "up": {"message": 10}, "down": {}}],
            purposes={Purpose.SETUP: Account.empty(5)},
            framing={"up": {"messages": 1}},
            replies={"norm": [0.5, None]},
            assignment=AssignmentRecord(tasks=[0, 1], permutation=[1, 0]),
            influence_sample=InfluenceSample(weight=10, norm=[0.5, None], influence=[1.0, None]),
            skipped="too few replies",
            decode_failed=True,
            suspects=(3,),
            stray=((2, "unexpected"),),
            seconds=1.5,
            phases={"close": 0.5},
            sites={"loss": 0.5},
            stops_early=True,
            mismatched_builds={0: "numpy 1.26"},
            simulated_seconds=2.5,
            failures={1: Failure(FailureReason.SKIPPED, "no data")},
            versions={0: "v2"},
            weights={0: 40},
            utilization={0: Utilization(1.0, 2.0)},
            hooks={"drift": 0.125},
        )

        # A new field must be set above, or its default would hide that the line drops it.
        for part in (audit, participation, written):
            assert [name for name, value in asdict(part).items() if not value] == []
        assert RoundRecord.from_text(written.to_text()) == written

    def test_keeps_values_that_strict_json_lacks(self) -> None:
        written = replace(record(), skipped="\udcff\u2028", simulated_seconds=math.inf)

        text = written.to_text()

        assert text.isascii()
        assert RoundRecord.from_text(text) == written

    def test_writes_numpy_numbers(self) -> None:
        written = replace(record(), metrics={"loss": np.float64(0.5)})

        assert written.to_json()["loss"] == 0.5

    def test_has_a_key_for_all_other_metrics(self) -> None:
        metrics = {"loss": None, "recall": 0.5}
        written = replace(record(), metrics=metrics)

        line = written.to_json()

        assert (line["loss"], line["metrics"]) == (None, {"recall": 0.5})
        assert RoundRecord.from_text(json.dumps(line)).metrics == metrics

    def test_replaces_numbers_that_are_not_finite_by_none(self) -> None:
        written = record(1e308)

        assert written.metrics == {"loss": None}
        assert written.update_norm is None


def test_measures_accepted_replies_only() -> None:
    distances = {0: 0.5, 1: math.inf, 2: math.nan}
    seconds = {(1, 2): 0.25, (3,): 0.5, (0,): 0.125}

    assert measure_replies(5, {0, 1, 2}, RoundOutcome(distances=distances), seconds) == {
        "distance": [0.5, None, None, None, None],
        "seconds": [0.125, 0.25, 0.25, None, None],
    }
    assert measure_replies(5, {0, 1, 2}, RoundOutcome(), {}) == {}


def summary_of(prepared: PreparedRun, *records: RoundRecord) -> dict[str, Any]:
    session = Session(prepared)
    for each in records:
        session.progress.add(each)
    return session_summary(session)


class TestSummary:
    def test_of_a_run_without_rounds(self) -> None:
        prepared = small()
        model = np.zeros(6)

        summary = summary_of(prepared)

        assert summary["rounds"] == 0
        assert summary["loss"]["initial"] == summary["loss"]["final"] > 0
        assert summary["model_sha256"] == hashlib.sha256(model.astype("<f8").tobytes()).hexdigest()
        assert read_experiment(summary["experiment"]) == prepared.experiment
        assert json.loads(json.dumps(summary, allow_nan=False)) == summary

    def test_adds_up_streams_and_overhead(self) -> None:
        framing = {way: {"messages": 1, "frames": 2, "packets": 3} for way in ("up", "down")}
        stream = {"devices": [0, 1], "up": {"message": 10}, "down": {}}
        own = {"payload": 1, "message": 2, "tcp": 12, "link": 32}
        event = round_event(0, 5, own, framing=framing, streams=[stream])

        summary = summary_of(small(), event.record, event.record)

        assert summary["streams"] == [stream | {"up": {"message": 20}}]
        keys = ("grpc_prefix", "http2_frames", "rest", "packets", "packet_headers")
        # Two rounds have 2 prefixes of 5 bytes, and 4 frame headers of 9 bytes. With five devices,
        # the rest is 10 * (12 - 2) - 10 - 36, and the packet headers are 10 * (32 - 12).
        assert [summary["overhead"]["up"][key] for key in keys] == [10, 36, 54, 6, 200]

    def test_has_the_size_of_estimator_states(self) -> None:
        tracked = small(estimator={"kind": "byz-vr-dm21"}, compressor={"kind": "top-k", "keep": 2})

        assert summary_of(tracked)["memory"] == {
            "server": {"vectors": 1, "bytes": 5 * 1 * 6 * 8},
            "device": {"vectors": 4, "bytes": 4 * 6 * 8},
        }
        assert "memory" not in summary_of(small())

    def test_says_which_devices_were_configured_as_byzantine(self) -> None:
        fixed = small("devices.byzantine=[4, 1]")
        redrawn = small("devices.redraw=true")

        assert summary_of(fixed)["configured_byzantine"] == [1, 4]
        assert not summary_of(redrawn).keys() & {"configured_byzantine", "byzantine"}
