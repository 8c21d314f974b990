"""The simulated clock: times that can be computed by hand, deadlines, replay and snapshots."""

import json
from math import inf
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.notices import notices_in
from support.overrides import with_assignments
from support.summaries import session_summary

from comlad.errors import ConfigError, Notice, RoundError
from comlad.experiment.toml_tables import read_experiment
from comlad.links.link import packet_bytes
from comlad_cli.engines.inprocess.overheads import aggregation_warnings, setup_seconds
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_cli.engines.processing import device_seconds
from comlad_server.records.round_record import RoundRecord, model_sha256
from comlad_server.setup.distribution import subsets_for, training_data
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

BASE = {
    "name": "clock",
    "rounds": 4,
    "devices": {"count": 5},
    "problem": {"kind": "linear-regression", "dimension": 1000},
    "aggregator": {"kind": "mean"},
    "step": {"learning_rate": 1e-7},
    "network": {},
}
ATTACKED = "devices.byzantine=[4]", 'attack={kind="alie"}', 'aggregator={kind="trimmed-mean"}'
SPARSE = 'compressor={kind="random-sparsification", keep=9}'


def experiment(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(BASE, assignments)))


def records(simulation: Simulation, rounds: float = inf) -> list[RoundRecord]:
    """Run rounds, and return their records as they are read from rounds.jsonl."""
    lines = []
    while not simulation.session.progress.is_over and simulation.session.state.round < rounds:
        lines.append(json.dumps(simulation.record(simulation.run_round()).to_json()))
    return [RoundRecord.from_text(line) for line in lines]


def run(*assignments: str, **options: Any) -> list[RoundRecord]:
    return records(Simulation(experiment(*assignments), **options))


def times(found: list[RoundRecord]) -> list[float | None]:
    return [record.simulated_seconds for record in found]


def wire_bytes(record: RoundRecord, way: str) -> int:
    """The size of the IP packets of the last device's message."""
    # gRPC's message prefix has 5 bytes, and the HTTP/2 frame header has 9.
    return packet_bytes(record.device_bytes[way]["message"][-1] + 14)


def test_adds_the_download_the_computation_the_upload_and_a_round_trip() -> None:
    first, *_ = run('network={downlink="80kbit", uplink="8kbit", rtt_ms=300, compute_s=2}')

    # 80 kbit/s is 10,000 B/s, and 8 kbit/s is 1,000 B/s.
    expected = wire_bytes(first, "down") / 10_000 + 2 + wire_bytes(first, "up") / 1000 + 0.3
    assert first.simulated_seconds == pytest.approx(expected)


@pytest.mark.parametrize("compute_s", [0, 2])
def test_charges_a_large_model_for_its_processing_once(compute_s: int) -> None:
    prepared = experiment(
        'problem={kind="quadratic", dimension=500_000}',
        'local={steps=1, optimizer={kind="sgd", learning_rate=0.1, momentum=0.5}}',
        f"network.compute_s={compute_s}",
    )
    processing = device_seconds(prepared.method, prepared.method.state)

    [first] = records(Simulation(prepared), rounds=1)

    # The links are unlimited. As on an emulated device, 2 s of computation cover the compression.
    update_s = compute_s or processing.compression
    assert min(processing) > 0
    expected = processing.messages + update_s + processing.saving
    assert first.simulated_seconds == pytest.approx(expected)


def test_an_empty_table_takes_no_time_and_leaves_the_model_unchanged() -> None:
    tables = {key: value for key, value in BASE.items() if key != "network"}
    plain = records(Simulation(prepare(read_experiment(tables))))
    timed = run()

    assert (times(plain), times(timed)) == ([None] * 4, [0.0] * 4)
    assert [(x.metrics, x.bytes) for x in plain] == [(x.metrics, x.bytes) for x in timed]


def test_scales_computation_with_the_load_and_the_local_steps() -> None:
    found = run("network.compute_s=0.5", "coding.load=3", "local.steps=4", "rounds=1")

    assert times(found) == [6.0]  # 0.5 s × 3 subsets × 4 steps


def test_shares_the_servers_link_equally() -> None:
    first, *_ = run('network.server={egress="80kbit", ingress="160kbit"}')

    # The 5 devices share 10,000 B/s for downloads and 20,000 B/s for uploads.
    expected = 5 * wire_bytes(first, "down") / 10_000 + 5 * wire_bytes(first, "up") / 20_000
    assert first.simulated_seconds == pytest.approx(expected, rel=1e-2)


def test_a_finished_upload_leaves_its_share_to_the_others() -> None:
    first, *_ = run('network={server={ingress="8kbit"}, compute_s=[0, 1, 2, 3, 100]}')

    # The last device starts its upload at 100 s, and has the full 1,000 B/s to itself.
    assert first.simulated_seconds == pytest.approx(100 + wire_bytes(first, "up") / 1000)


@pytest.mark.parametrize("table", ["network", "network.server"])
def test_pauses_transfers_during_an_outage(table: str) -> None:
    found = run("network.compute_s=1", f"{table}.outages=[{{from_s=1.5, for_s=20}}]")

    # The second reply is ready at 2 s, and waits for the end of the outage at 1.5 + 20 s.
    assert times(found) == [1, 21.5, 22.5, 23.5]


def test_an_outage_interrupts_the_servers_shared_link() -> None:
    rate = 'network.server.egress="80kbit"'
    outage = "network.server.outages=[{from_s=1, for_s=7}]"

    (before,) = times(run(rate, "rounds=1"))
    (after,) = times(run(rate, outage, "rounds=1"))

    assert before is not None
    assert after == pytest.approx(before + 7)


def test_follows_a_trace(tmp_path: Path) -> None:
    (tmp_path / "trace").write_text("".join(f"{500 * i}\n" for i in range(1, 100)))

    settings = f"network.uplink={{trace='{tmp_path / 'trace'}'}}", "seed=7"
    network = experiment(*settings).experiment.network
    assert network is not None

    first, *_ = run(*settings)

    # The trace delivers one packet of 1,500 bytes every 0.5 s.
    packets = -(-wire_bytes(first, "up") // 1500)
    longest_wait_s = max(link.up.departure(0, 1) for link in network.links(5, seed=7))
    expected_s = longest_wait_s + 0.5 * (packets - 1)
    assert 0.01 < longest_wait_s < 0.5
    assert first.simulated_seconds == pytest.approx(expected_s, abs=0.002)


def test_draws_the_jitter_in_every_round() -> None:
    jittered = np.diff([0, *times(run("network={compute_s=1, compute_jitter=0.2}"))])

    assert len({*jittered}) == 4
    assert all(0.8 < seconds < 1.2 for seconds in jittered)


def test_drops_late_replies_and_sends_the_open_round_when_they_arrive() -> None:
    found = run("network.compute_s=[1, 1, 1, 1, 2.5]", "devices.deadline_s=2")

    # The straggler is sent round 1 at 2.5 s. With f = 0, every round awaits it until the deadline.
    assert times(found) == [2, 4, 6, 8]
    assert all(record.participation.missing == {4} for record in found)


def test_waits_for_a_live_device_but_only_60_seconds_for_a_silent_one() -> None:
    robust = "rounds=1", "devices.tolerate=1"
    slow = run('network.groups.a={devices=0, uplink="5kbit", compute_s=55}', *robust)
    silent = run("network.groups.a={devices=0, outages=[{from_s=0, for_s=500}]}", *robust)
    computing = run("network.compute_s=[1, 1, 1, 1, 500]", *robust)

    assert (slow[0].simulated_seconds or 0) > 60
    assert not slow[0].participation.missing
    # A local run has no default budget, so only silence ends its wait.
    assert (times(silent), times(computing)) == ([60], [500])
    assert [sorted(each[0].participation.missing) for each in (silent, computing)] == [[0], []]


def test_leaves_out_a_device_that_the_wait_budget_cannot_pay_for() -> None:
    budget = "devices.tolerate=1", "devices.wait_budget=1"

    found = run("network.compute_s=[1, 1, 1, 1, 500]", *budget)

    # Round 0 waits 1 s for the others, and spends the initial 60 s and nine tenths of its earnings.
    # The later rounds do not wait for the device, which is still busy with round 0.
    assert times(found) == pytest.approx([61.9, 62.9, 63.9, 64.9])
    assert [record.participation.left_out for record in found] == [{4}] * 4


@pytest.mark.parametrize(
    "settings", [["devices.tolerate=0"], ["devices.tolerate=1", "devices.always_await=[4]"]]
)
def test_waits_without_limit_if_the_settings_ask_for_it(settings: list[str]) -> None:
    found = run("network.compute_s=[1, 1, 1, 1, 500]", "rounds=2", *settings)

    assert times(found) == [500, 1000]
    assert not any(record.participation.missing for record in found)


def test_keeps_a_round_open_until_the_quorum_has_replied() -> None:
    slow = "network.compute_s=[1, 1, 1, 5, 50]", "devices={count=5, quorum=4, deadline_s=2}"

    assert times(run(*slow, "rounds=1")) == [5]  # an extended round closes once it has its quorum
    assert times(run(*slow, "rounds=1", 'devices.too_few="skip"')) == [2]
    with pytest.raises(RoundError) as error:
        run(*slow, 'devices.too_few="stop"')
    assert error.value.code == "too-few-replies"


def test_does_not_wait_for_an_absent_device_and_loses_its_work() -> None:
    group = "network.groups.a={devices=0, absences=[{from_s=1.5, for_s=2}]}"

    found = run("network.compute_s=1", group, "rounds=5")

    # Device 0 returns at 3.5 s, during the fourth round, and then computes for 1 s.
    assert times(found) == [1, 2, 3, 4.5, 5.5]
    assert [record.participation.missing for record in found] == [set(), {0}, {0}, set(), set()]


def test_waits_while_all_devices_are_absent() -> None:
    found = run("network={compute_s=1, absences=[{from_s=1.5, for_s=1000}]}")

    # The devices return at 1001.5 s, and restart the second round's computation.
    assert times(found) == [1, 1002.5, 1003.5, 1004.5]


def test_the_reply_of_a_straggler_to_a_closed_round_does_not_count() -> None:
    found = run("network.compute_s=[1, 1, 1, 1, 3]", "devices.grace=1.5")

    # Round 0 waits for 1.5 times the median reply time of 1 s. Round 1 does not wait for the busy
    # straggler. Its reply arrives at 3 s, during round 2, which it is then sent and also misses.
    assert times(found) == [1.5, 2.5, 4, 5]
    assert [record.participation.too_late for record in found] == [{}, {}, {4: 0}, {}]
    assert all(record.participation.missing == {4} for record in found)


# The last moment to reply is the end of the grace period: 1.5 times the median reply time of 1 s.
@pytest.mark.parametrize(
    ("attackers", "expected"), [("first", 1.0), ("honest", 1.2), ("last", 1.5)]
)
def test_attackers_choose_when_to_reply(attackers: str, expected: float) -> None:
    network = f'network={{compute_s=[1, 1, 1, 1, 1.2], attackers="{attackers}"}}'

    found = run(*ATTACKED, network, "devices.grace=1.5")

    assert np.diff([0, *times(found)]) == pytest.approx([expected] * 4)
    assert not any(record.participation.missing for record in found)


@pytest.mark.parametrize(("deadline", "expected"), [([], 1.0), (["devices.deadline_s=3"], 3.0)])
def test_late_attackers_count_without_a_grace_period(deadline: list[str], expected: float) -> None:
    first, *_ = run(*ATTACKED, 'network={compute_s=1, attackers="last"}', *deadline)

    assert first.simulated_seconds == expected
    assert not first.participation.missing


@pytest.mark.parametrize(
    ("budget", "limit"),
    [(0, ["devices.grace=1.5"]), (1, ["devices.deadline_s=3"])],
    ids=str,
)
def test_late_attackers_count_under_a_wait_budget(budget: int, limit: list[str]) -> None:
    network = 'network={compute_s=1, attackers="last"}'

    found = run(*ATTACKED, network, f"devices.wait_budget={budget}", "rounds=8", *limit)

    assert [record.participation.missing for record in found] == [set()] * 8
    assert not any(record.participation.left_out for record in found)
    # The honest devices need 1 s per round.
    assert (found[-1].simulated_seconds or 0) <= (1 + budget) * 8 + 60


def test_late_attackers_use_up_the_wait_budget() -> None:
    found = run(*ATTACKED, 'network={compute_s=1, attackers="last"}', "devices.wait_budget=0")

    # Round 0 spends 59 s, because the attacker must not fall silent. Round 1 does not wait for a
    # device that is so slow. Its prompt reply makes it affordable again, so it gets the last 1 s.
    assert times(found) == [60, 61, 63, 64]


@pytest.mark.long
@pytest.mark.parametrize("attackers", ["honest", "first", "last"])
@pytest.mark.parametrize(
    "policy",
    [
        ["devices.deadline_s=2.5"],
        ["devices.grace=1"],
        ["devices.wait_budget=0", "devices.deadline_s=4"],
        ["devices.grace=1.5", 'estimator={kind="momentum"}', "downlink.bits=4"],
        ["devices.grace=1", "devices.per_round=6"],
        ["devices.per_round=6", "devices.deadline_s=3"],
        ["devices.grace=1", "devices.per_round=6", "downlink.bits=2"],
        ["devices.grace=1.5", "downlink.delta=true", SPARSE],
    ],
)
def test_replay_and_snapshots_reproduce_a_run(policy: list[str], attackers: str) -> None:
    prepared = experiment(
        *(*ATTACKED, "devices.count=9", "rounds=12", *policy),
        'network={profile="3g", compute_jitter=0.3}',
        "network.compute_s=[0.4, 1, 2.7, 0.6, 1.5, 0.3, 5, 0.8, 1.2]",
        'network.server={egress="2mbit", ingress="1mbit", outages=[{from_s=3, for_s=1}]}',
        "network.groups.a={devices=[0, 1], absences=[{from_s=2, for_s=0.7, every_s=4}]}",
        f'network.attackers="{attackers}"',
    )
    simulation = Simulation(prepared)
    found = []
    snapshots = []
    for rounds in (3, 7, 12):
        found += records(simulation, rounds)
        snapshots.append(simulation.snapshot())
    replayed = Simulation(prepared, participation=[each.participation for each in found])
    records(replayed)

    expected = model_sha256(simulation.session.state.model)
    assert any(each.participation.missing for each in found)
    assert model_sha256(replayed.session.state.model) == expected
    for snapshot in snapshots[:2]:
        stored = type(snapshot)(
            snapshot.round, snapshot.arrays, json.loads(json.dumps(snapshot.values))
        )
        resumed = Simulation(prepared, snapshot=stored)
        assert times(records(resumed)) == times(found)[snapshot.round :]
        assert model_sha256(resumed.session.state.model) == expected


def test_reports_no_total_time_if_the_clock_began_at_a_resume() -> None:
    tables = {key: value for key, value in BASE.items() if key != "network"}
    records(first := Simulation(prepare(read_experiment(tables))), 2)

    records(resumed := Simulation(experiment("network.compute_s=1"), snapshot=first.snapshot()))

    assert "simulated_seconds" not in session_summary(resumed.session)


@pytest.mark.parametrize(
    ("network", "key"),
    [
        ("{compute_s=[1, 2]}", "network.compute_s"),
        ("{compute_s=-1}", "network.compute_s"),
        ("{compute_jitter=0.1}", "network.compute_s"),
        ("{compute_s=1, compute_jitter=2}", "network.compute_jitter"),
        ("{groups={a={devices=0, compute_s=[1, 2]}}}", "network.groups.a.compute_s"),
    ],
)
def test_refuses_invalid_times(network: str, key: str) -> None:
    with pytest.raises(ConfigError) as error:
        experiment(f"network={network}")

    assert error.value.key == key


def test_counts_the_message_bytes_of_a_reply_that_arrives_too_late() -> None:
    first, second, *_ = run("network.compute_s=[1, 1, 1, 1, 2.5]", "devices.deadline_s=2")

    assert first.device_bytes["up"]["message"][4] == 0
    assert second.device_bytes["up"]["message"][4] == first.device_bytes["up"]["message"][0]


@pytest.mark.parametrize(
    ("setting", "key"),
    [
        ("grace=1.5", "grace"),
        ("deadline_s=2", "deadline_s"),
    ],
)
def test_warns_about_a_straggler_that_never_replies(setting: str, key: str) -> None:
    def warnings(*more: str) -> list[Notice]:
        slow = "network.compute_s=[1, 1, 1, 1, 50]", 'coding.tasks="fixed"', f"devices.{setting}"
        records(simulation := Simulation(experiment(*slow, *more)))
        found = notices_in(session_summary(simulation.session))
        return [each for each in found if each.code == "devices-mostly-absent"]

    (warning,) = warnings()

    assert (warning.code, warning.devices) == ("devices-mostly-absent", (4,))
    assert "0 of 4 rounds" in warning.text
    assert key in warning.text
    assert not warnings(f"devices.{key}=60")
    assert not warnings('coding.tasks="rotating"')  # other devices train on its data


@pytest.mark.long
def test_ends_a_run_whose_devices_are_never_present_for_long_enough(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("comlad_cli.engines.inprocess.clock._MAX_ABSENCE_CHANGES", 100)

    with pytest.raises(RoundError, match="too few devices are ever present for long enough"):
        run("network={compute_s=20, absences=[{from_s=5, for_s=1, every_s=10}]}")


@pytest.mark.long
def test_ends_a_run_whose_devices_are_never_present_together() -> None:
    groups = [
        f"network.groups.g{i}={{devices=[{i}], absences=[{{from_s={5 * i}, for_s=6, every_s=10}}]}}"
        for i in range(2)
    ]

    with pytest.raises(RoundError, match="too few devices are ever present for long enough"):
        run("devices={count=2, per_round=2, quorum=2}", *groups)


def test_warns_about_a_straggler_whose_replies_arrive_after_the_grace_period() -> None:
    def straggler_warnings(grace: float) -> list[Notice]:
        slow = "network.compute_s=[1, 1, 1, 1, 3]", 'coding.tasks="fixed"'
        simulation = Simulation(experiment(*slow, f"devices.grace={grace}"))
        records(simulation)
        found = notices_in(session_summary(simulation.session))
        return [each for each in found if each.code == "devices-mostly-absent"]

    (warning,) = straggler_warnings(grace=1.5)

    assert (warning.code, warning.devices) == ("devices-mostly-absent", (4,))
    assert not straggler_warnings(grace=4)  # the straggler needs three times the median


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (["network.server.aggregate_s=0.5"], [1.5, 3, 4.5, 6]),
        (["audit={per_round=2, closing=0}"], [1, 3, 5, 9]),
        (["audit={per_round=2, closing=0}", "network.server.compute_s=0.25"], [1, 2, 3, 4.5]),
        (["audit={per_round=1, closing=0}", "coding.load=2", "local.steps=3"], [6, 12, 18, 30]),
    ],
    ids=str,
)
def test_charges_for_the_work_of_the_server(settings: list[str], expected: list[float]) -> None:
    assert times(run("network.compute_s=1", *settings)) == pytest.approx(expected)


def test_a_late_reply_waits_while_the_server_aggregates() -> None:
    """The straggler's reply arrives at 3 s, in the middle of the first aggregation."""
    network = 'network={compute_s=[1, 1, 1, 1, 3], server={aggregate_s=5, ingress="1gbit"}}'

    found = run(network, "devices.grace=1.5")

    assert [record.participation.missing for record in found] == [{4}] * 4
    assert times(found) == pytest.approx([6.5, 13, 19.5, 26], rel=0.01)


def test_resumes_while_the_server_is_busy() -> None:
    prepared = experiment("network.compute_s=1", "audit={per_round=3, closing=0}")
    whole = Simulation(prepared)
    records(whole, 2)

    resumed = Simulation(prepared, snapshot=whole.snapshot())

    assert times(records(resumed)) == times(records(whole))


def test_the_setup_takes_five_round_trips_the_download_and_one_gradient() -> None:
    prepared = experiment('network={downlink="8kbit", rtt_ms=200, compute_s=2}')
    samples = training_data(prepared, subsets_for(prepared, [0]))
    download_s = sum(array.nbytes for array in samples.values()) / 1000  # they hardly compress

    seconds = setup_seconds(prepared, Simulation(prepared))

    assert seconds == pytest.approx(1 + download_s + 2, rel=0.06)


@pytest.mark.parametrize(("server", "count"), [("{}", 1), ("{aggregate_s=0.3}", 0)])
def test_warns_about_a_slow_aggregation_that_costs_nothing(server: str, count: int) -> None:
    prepared = experiment("network.compute_s=1", f"network.server={server}")
    simulation = Simulation(prepared)
    records(simulation)
    simulation.aggregation_seconds.extend([0.3] * 9)

    warnings = aggregation_warnings(prepared, simulation)

    assert [notice.code for notice in warnings] == ["aggregation-not-simulated"] * count
