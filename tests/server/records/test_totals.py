import math

import pytest
from msgspec import structs
from support.run_events import CLAIMED, round_event

from comlad_server.records.events.training import RoundRecorded
from comlad_server.records.findings import RollbackRecord
from comlad_server.records.round_record import AuditRecord
from comlad_server.records.totals import Totals

FAULTY = [
    round_event(0, 3, missing=[0], rejected={"1": "bad"}, stray=[[1, "twice"]], claimed=CLAIMED),
    round_event(1, 3, participants=[0, 2], stray=[[0, "late"], [0, "twice"]], loss=None),
    round_event(2, 3, participants=[1, 2], missing=[1], evaluated=False),
]
TCP = {"payload": 1, "message": 2, "tcp": 3}
NO_TCP = {"payload": 1, "message": 2}
NO_DEVICE = {"payload": 0, "message": 0}


def totals_of(*events: RoundRecorded) -> Totals:
    totals = Totals(3)
    for event in events:
        totals = Totals.from_json(totals.to_json())  # as if the run were resumed
        totals.add(event.record)
    return totals


def test_counts_each_reply_as_one_kind() -> None:
    totals = totals_of(*FAULTY)

    assert [each.accepted for each in totals.by_device] == [1, 0, 3]
    assert totals.faults == {"missing": 2, "rejected": 1, "stray": 3}
    assert [each.last_round for each in totals.by_device] == [1, None, 2]
    assert [each.reason for each in totals.by_device] == ["twice", "bad", ""]


def test_keeps_metrics_and_claims_until_there_are_newer_ones() -> None:
    totals = totals_of(*FAULTY)

    assert (totals.rounds, totals.evaluated, totals.metrics) == (3, 2, {"loss": None})
    assert [each.claimed.get("metrics", {}).get("loss") for each in totals.by_device] == [
        None,
        None,
        0.25,
    ]


def test_a_row_has_the_replies_of_its_round_and_the_bytes_since_the_start() -> None:
    row = totals_of(*FAULTY[:2]).row(FAULTY[1].record)

    assert math.isnan(row["loss"])
    assert (row["accepted"], row["missing"], row["rejected"], row["stray"]) == (2, 0, 0, 2)
    assert (row["rounds"], row["up_message_bytes"], row["seconds"]) == (2, 720, 0.2)


def test_keeps_the_measurements_of_the_last_accepted_reply() -> None:
    first = round_event(0, 3, replies={"distance": [1.0, 2.0, None]})  # one vector overflowed
    second = round_event(1, 3, replies={"distance": [None, None, 6.0]}, missing=[1])

    totals = totals_of(first, second, round_event(2, 3))

    assert [each.distance for each in totals.by_device] == [None, 2.0, 6.0]


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        ([TCP, NO_TCP, TCP], {"payload": 3, "message": 6, "tcp": 6}),
        ([NO_TCP, TCP], {"payload": 2, "message": 4, "tcp": 3}),
        ([NO_DEVICE, TCP, NO_DEVICE, TCP], {"payload": 2, "message": 4, "tcp": 6}),
    ],
)
def test_has_the_layers_that_were_counted_in_any_round(
    rounds: list[dict[str, int]], expected: dict[str, int]
) -> None:
    totals = totals_of(*(round_event(t, 3, own) for t, own in enumerate(rounds)))

    recorded = totals.ledger.recorded()
    assert recorded.bytes["up"] == {layer: 3 * count for layer, count in expected.items()}
    assert recorded.devices["up"] == {layer: [count] * 3 for layer, count in expected.items()}


def test_keeps_the_range_of_each_metric_until_a_rollback_discards_its_models() -> None:
    events = []
    for round, accuracy in enumerate((0.5, 0.9, None, 0.7)):
        record = round_event(round, 3).record
        events.append(RoundRecorded(structs.replace(record, metrics={"accuracy": accuracy})))
    kept = totals_of(*events)

    last = events[-1].record
    rollback = RollbackRecord(3, devices=[2], recomputed=5, found=True, restored=1, discarded=3)
    participation = structs.replace(last.participation, rollback=rollback)
    events[-1] = RoundRecorded(structs.replace(last, participation=participation))

    assert kept.metric_ranges == {"accuracy": (0.5, 0.9)}
    assert totals_of(*events).metric_ranges == {"accuracy": (0.7, 0.7)}


def test_sums_the_costs_of_audits_over_all_rounds() -> None:
    totals = Totals(3)
    audit = AuditRecord(audited=(0, 1), findings=())
    for round in range(2):
        record = round_event(round, 3).record
        search = RollbackRecord(round, devices=[2], recomputed=5, found=False)
        participation = structs.replace(record.participation, audit=audit, rollback=search)
        totals.add(structs.replace(record, participation=participation))

    summary = totals.audit_summary(load=10)

    assert summary.replies == 2 * 2
    # Each round has 3 updates, 2 audits and 5 recomputations, which take 10 gradients each.
    gradients = summary.subset_gradients
    assert (gradients.devices, gradients.audits, gradients.rollbacks) == (60, 40, 100)
