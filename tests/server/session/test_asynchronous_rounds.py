"""Asynchronous rounds in one process: the cache, the closing policy, replay and snapshots."""

import json
import re
from collections.abc import Sequence
from math import inf
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec import structs
from support.arrival_samples import Timetable
from support.feature_pairs import BASE, FEATURES
from support.summaries import session_summary

from comlad.arrays.memory import spool_to, spooled
from comlad.config import with_assignments
from comlad.errors import ConfigError, RoundError
from comlad.experiment import read_experiment
from comlad_lab.engines.inprocess import Simulation
from comlad_server.coordinator import Coordinator, TallyPolicy
from comlad_server.records import (
    Participation,
    RoundRecord,
    model_sha256,
)
from comlad_server.setup import PreparedRun, experiment_warnings, prepare

ASYNCHRONOUS = "devices.max_staleness=4"
REFUSED = {
    *("draco-cyclic", "draco-repetition", "sparseloco", "round-robin", "common-mask"),
    *("ef14", "marina", "rosdhb", "redraw"),
}
CASES = {name: FEATURES[name] for name in FEATURES.keys() - REFUSED - {"missing-replies"}} | {
    "omniscient-on-state": [*FEATURES["dm21"], 'attack={kind="alie"}'],
    "omniscient-on-messages": [*FEATURES["rand-k"], 'attack={kind="ipm", replaces="message"}'],
    "oldest": [*FEATURES["momentum"], 'attack={kind="oldest"}'],
    "audited-ef21": [*FEATURES["ef21"], "audit={per_round=1, closing=2}"],
    "stateful-omniscient": ['attack={kind="mimic"}'],
}
# Device 0 needs three rounds, device 1 two, and device 2 is always too stale. Device 4 attacks.
SECONDS = [4.0, 2.0, 50.0, 1.0, 0.1, 1.0, 1.0, 0.9, 0.8]


def experiment(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(BASE, assignments)))


def records(simulation: Simulation, rounds: float = inf) -> list[RoundRecord]:
    """Run rounds, and return their records as they are read from rounds.jsonl."""
    lines = []
    while not simulation.session.is_over and simulation.session.state.round < rounds:
        lines.append(json.dumps(simulation.record(simulation.run_round()).to_json()))
    return [RoundRecord.from_json(json.loads(line)) for line in lines]


def digest(prepared: PreparedRun, **options: Any) -> str:
    simulation = Simulation(prepared, **options)
    records(simulation)
    return model_sha256(simulation.session.state.model)


def participation(found: Sequence[RoundRecord]) -> list[Participation]:
    return [record.participation for record in found]


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(CASES.keys() - {"partial-participation"}))
def test_equals_the_synchronous_run_if_nobody_is_late(name: str) -> None:
    assert digest(experiment(*CASES[name], ASYNCHRONOUS)) == digest(experiment(*CASES[name]))


@pytest.mark.parametrize("name", sorted(REFUSED))
def test_refuses_updates_that_cannot_be_cached(name: str) -> None:
    with pytest.raises(ConfigError) as error:
        experiment(*FEATURES[name], ASYNCHRONOUS)

    assert (error.value.key, error.value.code) == ("devices.max_staleness", "conflict")


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(CASES.keys() - {"skipped-rounds", "large-model"}))
def test_replay_and_snapshot_reproduce_a_run_with_stragglers(name: str) -> None:
    prepared = experiment(*CASES[name], ASYNCHRONOUS, "rounds=9")
    simulation = Simulation(prepared, arrivals=Timetable(SECONDS))
    found = records(simulation, 4)
    snapshot = simulation.snapshot()
    found += records(simulation)
    resumed = Simulation(prepared, arrivals=Timetable(SECONDS), snapshot=snapshot)
    records(resumed)

    assert any(t < each.round for each in found for t in each.participation.arrived.values())
    assert found[3].participation.pending
    expected = model_sha256(simulation.session.state.model)
    assert digest(prepared, participation=participation(found)) == expected
    assert model_sha256(resumed.session.state.model) == expected


def test_steps_along_the_mean_of_each_devices_latest_gradient() -> None:
    prepared = experiment(
        "devices={count=3, max_staleness=9}",
        'aggregator={kind="mean"}',
        'compressor={dtype="float64"}',
    )
    simulation = Simulation(prepared, arrivals=Timetable([1.0, 1.0, 4.0]))
    models = [simulation.session.state.model]
    latest = {}

    for _ in range(6):
        (record,) = records(simulation, len(models))
        for device, round in record.participation.arrived.items():
            latest[device] = prepared.objective.gradients(models[round], np.array([device]))[0]
        expected = models[-1] - 0.5 * np.mean([*latest.values()], axis=0)
        models.append(simulation.session.state.model)
        np.testing.assert_allclose(models[-1], expected, atol=1e-12)
    assert len(latest) == 3


def test_a_cached_update_expires_after_max_staleness_rounds() -> None:
    source = Timetable(lambda device, round: inf if device == 0 and round else 1.0)

    found = records(Simulation(experiment(ASYNCHRONOUS, "rounds=7"), arrivals=source))

    # Device 0 replies only in round 0, and max_staleness is 4. It stays busy with round 1.
    assert [each.staleness.get(0) for each in found] == [0, 1, 2, 3, 4, None, None]
    assert [each.round for each in found if 0 in each.participation.sent] == [0, 1]
    assert [each.round for each in found if 0 in each.participation.missing] == [5, 6]


@pytest.mark.parametrize(
    "estimator", ['kind="momentum", momentum=0.9', 'kind="ef21-sgdm", start="warm"']
)
def test_a_momentum_decays_with_rounds_instead_of_replies(estimator: str) -> None:
    prepared = experiment(
        ASYNCHRONOUS, f"estimator={{{estimator}}}", 'compressor={dtype="float64"}', "rounds=9"
    )
    simulation = Simulation(prepared, arrivals=Timetable(SECONDS))
    models = [simulation.session.state.model]
    rounds = list[int]()

    while len(rounds) < 2:
        arrived = records(simulation, len(models))[0].participation.arrived
        rounds += [arrived[0]] if 0 in arrived else []
        models.append(simulation.session.state.model)

    first, second = (prepared.objective.gradients(models[t], np.array([0]))[0] for t in rounds)
    beta = 0.9 ** (rounds[1] - rounds[0])
    assert beta < 0.8
    cached = simulation.session.state.cache.updates[0].values
    np.testing.assert_allclose(cached, beta * first + (1 - beta) * second, atol=1e-12)


def test_an_omniscient_attack_sees_the_cached_updates_of_its_round() -> None:
    prepared = experiment(ASYNCHRONOUS, 'attack={kind="oldest"}')
    simulation = Simulation(prepared, arrivals=Timetable(SECONDS))

    staleness = records(simulation)[-1].staleness

    cache = simulation.session.state.cache.updates
    assert staleness[0] > max(staleness[device] for device in staleness if device)
    np.testing.assert_array_equal(cache[4].values, cache[0].values)


@pytest.mark.parametrize("attack_seconds", [1e-6, 1.4, inf])
@pytest.mark.parametrize("setting", [ASYNCHRONOUS, "devices.grace=1.5"])
def test_attackers_can_neither_stall_rounds_nor_close_them_early(
    attack_seconds: float, setting: str
) -> None:
    prepared = experiment("devices.byzantine=[0, 1, 2, 3]", setting, "rounds=6")
    seconds = [attack_seconds] * 4 + [1.0, 1.05, 1.1, 1.15, 1.2]
    if attack_seconds == inf:  # a trimmed mean needs 2f + 1 updates
        prepared = experiment("devices.byzantine=[0, 1]", setting, "rounds=6")
        seconds[2:4] = 1.0, 1.0

    found = records(Simulation(prepared, arrivals=Timetable(seconds)))

    durations = np.diff([0.0, *(each.simulated_seconds or 0.0 for each in found)])
    assert durations.min() > 1.19
    assert durations.max() < 1.5 * 1.21
    assert all(each.participation.accepted(9) >= {4, 5, 6, 7, 8} for each in found)


@pytest.mark.parametrize("too_few", ["skip", "stop"])
def test_the_model_stops_changing_when_all_honest_devices_freeze(too_few: str) -> None:
    prepared = experiment("devices.byzantine=[0, 1]", ASYNCHRONOUS, f'devices.too_few="{too_few}"')
    source = Timetable(lambda device, round: 0.1 if device < 2 else inf if round >= 2 else 1.0)
    simulation = Simulation(prepared, arrivals=source)
    records(simulation, 2)
    model = simulation.session.state.model

    if too_few == "skip":
        assert all(each.skipped for each in records(simulation))
    else:
        with pytest.raises(RoundError) as error:
            records(simulation)
        assert error.value.code == "too-few-replies"
    assert simulation.session.state.model is model


def test_a_rejected_reply_lowers_f_until_the_next_accepted_one() -> None:
    everyone = frozenset(range(9))
    first = Participation(max_staleness=4, sent=everyone, arrived=dict.fromkeys(everyone, 0))
    others = structs.replace(first, sent=everyone - {4}, arrived=dict.fromkeys(everyone - {4}, 0))
    recorded = [first, structs.replace(first, rejected={4: "invalid"}), others, first]
    prepared = experiment(ASYNCHRONOUS)
    simulation = Simulation(prepared, participation=recorded)
    policy = TallyPolicy(prepared.experiment.devices, prepared.method.aggregator)
    tallies = []

    for _ in recorded:
        cohort = simulation.run_round().opened.cohort
        tallies.append(policy.tally(cohort, samples={}))

    assert [(4 in each[0], each[1]) for each in tallies] == [
        (True, 1),
        (False, 0),
        (False, 0),
        (True, 1),
    ]


def test_sampled_rounds_step_once_the_cache_has_an_honest_majority() -> None:
    prepared = experiment(
        "devices={count=9, byzantine=3, per_round=2, max_staleness=30}", "rounds=25"
    )

    found = records(Simulation(prepared))

    assert all(each.skipped for each in found[:3])
    assert len(found[-1].staleness) == 9
    assert all(len(each.staleness) >= 7 for each in found if not each.skipped)


@pytest.mark.parametrize(
    ("keys", "rounds", "fails"),
    [
        ("per_round=3, max_staleness=30", 8, False),
        ("per_round=3, max_staleness=30", 2, True),  # the model is untrained
        ("per_round=3, max_staleness=2", 40, True),  # the cache rarely has a majority
    ],
)
def test_filling_the_cache_does_not_count_toward_max_skipped(
    keys: str, rounds: int, fails: bool
) -> None:
    prepared = experiment(f"devices={{count=9, byzantine=3, {keys}}}", f"rounds={rounds}")
    simulation = Simulation(prepared)
    records(simulation)

    summary = session_summary(simulation.session)

    assert summary["skipped"]["rounds"] > 0.25 * rounds
    assert (summary["verdict"]["kind"] == "skipped") == fails


@pytest.mark.parametrize("values", [(0, 4), (4, 0), pytest.param((4, 1), marks=pytest.mark.long)])
def test_replays_a_run_whose_max_staleness_changed_at_a_resume(values: tuple[int, int]) -> None:
    before, after = (
        experiment(
            *FEATURES["dm21"], f"devices.max_staleness={each}", "devices.grace=1.5", "rounds=9"
        )
        for each in values
    )
    simulation = Simulation(before, arrivals=Timetable(SECONDS))
    found = records(simulation, 4)
    simulation = Simulation(after, arrivals=Timetable(SECONDS), snapshot=simulation.snapshot())
    found += records(simulation)

    expected = model_sha256(simulation.session.state.model)
    assert digest(after, participation=participation(found)) == expected


@pytest.mark.long
def test_audits_catch_a_slow_attacker_between_its_replies() -> None:
    prepared = experiment("devices.max_staleness=20", "audit={per_round=1}", "rounds=60")
    source = Timetable([*[1.0] * 4, 12.0, *[1.0] * 4])

    found = records(Simulation(prepared, arrivals=source))

    findings = [one for each in found if (a := each.participation.audit) for one in a.findings]
    assert [(one.device, one.out) for one in findings] == [(4, True)]
    assert any(4 not in found[one.round].participation.arrived for one in findings)
    for one in findings:
        assert 4 in found[one.round].staleness
        assert 4 not in found[one.round + 1].staleness


def test_audits_each_cached_update_of_an_honest_straggler_only_once() -> None:
    prepared = experiment(
        *FEATURES["ef21"], ASYNCHRONOUS, "devices.byzantine=0", "audit.per_round=9"
    )

    found = participation(records(Simulation(prepared, arrivals=Timetable(SECONDS))))

    assert all(each.audit and not each.audit.findings for each in found)
    assert all(each.audit and {*each.audit.audited} == each.arrived.keys() for each in found)


def test_refuses_audits_that_need_a_devices_private_state() -> None:
    with pytest.raises(ConfigError) as error:
        experiment(*FEATURES["audit"], *FEATURES["momentum"], ASYNCHRONOUS)

    assert (error.value.key, error.value.code) == ("devices.max_staleness", "conflict")


def summary(*assignments: str, seconds: Sequence[float]) -> dict[str, Any]:
    simulation = Simulation(experiment("rounds=60", *assignments), arrivals=Timetable(seconds))
    records(simulation)
    return session_summary(simulation.session)


def test_the_summary_has_each_devices_staleness_and_share_of_the_rounds() -> None:
    # Device 0 is sent rounds 0, 3, 6, …, and each reply arrives two rounds later.
    found = summary(ASYNCHRONOUS, "devices.grace=1.0", "rounds=20", seconds=[2.5, *[1.0] * 8])

    assert found["staleness"]["0"] == {"replies": 6, "counted": 0.9, "mean": 3.0}
    assert found["staleness"]["1"] == {"replies": 20, "counted": 1.0, "mean": 0.0}
    assert found["faults"]["missing"] == 0


@pytest.mark.long
@pytest.mark.parametrize("setting", [ASYNCHRONOUS, "devices.grace=1.5"])
def test_the_warning_about_a_straggler_names_a_max_staleness_that_helps(setting: str) -> None:
    seconds = [8.5, *[1.0] * 8]

    before = summary(setting, seconds=seconds)
    (advice,) = re.findall(
        r"^device 0 .* (max_staleness = \d+)", "\n".join(before["warnings"]), re.M
    )
    after = summary(f"devices.{advice}", seconds=seconds)

    assert after["staleness"]["0"]["counted"] > 0.85
    assert not any("max_staleness" in each for each in after.get("warnings", ()))


def test_a_sampled_round_without_free_devices_waits_for_late_replies() -> None:
    class NobodyConnected(Timetable):
        def begin(self, round: int, coordinator: Coordinator) -> Participation:
            super().begin(round, coordinator)
            return Participation(participants=() if round else (0, 1, 2))

    prepared = experiment("devices={count=3, per_round=3, max_staleness=4}", "rounds=2")

    _, last = records(Simulation(prepared, arrivals=NobodyConnected([1.0, 1.0, 9.0])))

    assert (last.participation.arrived, last.skipped) == ({2: 0}, None)


@pytest.mark.long
def test_large_cached_updates_are_spooled(tmp_path: Path) -> None:
    prepared = experiment('problem={kind="quadratic", dimension=530000}', "rounds=3", ASYNCHRONOUS)
    expected = digest(prepared, arrivals=Timetable(SECONDS))
    simulation = Simulation(prepared, arrivals=Timetable(SECONDS))

    spool_to(tmp_path)
    try:
        records(simulation)
        cached = [update.values for update in simulation.session.state.cache.updates.values()]
        assert all(spooled(values) is values for values in cached)
        assert spooled(in_memory := cached[0].copy()) is not in_memory
    finally:
        spool_to(None)

    assert model_sha256(simulation.session.state.model) == expected


def test_silent_attackers_among_3f_devices_stop_the_run_unless_they_count_as_faulty() -> None:
    silent = "devices.byzantine=3", 'attack={kind="crash"}', ASYNCHRONOUS
    with pytest.raises(RoundError, match="attackers could be the majority") as error:
        digest(experiment(*silent))
    assert "fault" not in str(error.value)  # unsafe advice if the silent devices are honest

    found = records(Simulation(experiment(*silent, "devices.missing='fault'")))

    assert not any(each.skipped for each in found)


@pytest.mark.parametrize(
    "attack",
    [
        "alie",
        pytest.param("opt-alie", marks=pytest.mark.long),
        pytest.param("opt-ipm", marks=pytest.mark.long),
    ],
)
def test_omniscient_attacks_work_while_few_honest_updates_are_cached(attack: str) -> None:
    devices = "devices={count=9, byzantine=3, per_round=2, max_staleness=30}"

    found = records(Simulation(experiment(devices, f'attack={{kind="{attack}"}}', "rounds=20")))

    assert len(found[-1].staleness) == 9


@pytest.mark.parametrize("weights", [[], FEATURES["weights"]])
def test_devices_that_were_not_drawn_do_not_lower_f(weights: list[str]) -> None:
    sampled = "devices.per_round=2", "devices.max_staleness=30", "rounds=8", *weights

    assert digest(experiment(*sampled, 'devices.missing="fault"')) == digest(experiment(*sampled))


@pytest.mark.parametrize(("count", "warnings"), [(9, 1), (10, 0)])
def test_warns_before_a_run_that_silent_attackers_could_stop(count: int, warnings: int) -> None:
    prepared = experiment(f"devices={{count={count}, byzantine=3, max_staleness=4}}")

    assert len(experiment_warnings(prepared.experiment)) == warnings


def test_replays_a_state_recovery_in_the_round_in_which_the_reply_expires() -> None:
    prepared = experiment(*FEATURES["vr-dm21"], "devices.max_staleness=1", "rounds=5")
    source = Timetable(lambda device, round: 2.75 if (device, round) == (0, 1) else 1.0)
    recorded = participation(records(Simulation(prepared, arrivals=source)))
    assert 0 in recorded[1].pending & recorded[2].missing

    def recovered_in(round: int) -> str:
        edited = [*recorded]
        edited[round] = structs.replace(edited[round], recovered=frozenset([0]))
        return digest(prepared, participation=edited)

    # In both rounds, the device rebuilds its state at the model of round 1.
    assert recovered_in(2) == recovered_in(1) != digest(prepared, participation=recorded)
