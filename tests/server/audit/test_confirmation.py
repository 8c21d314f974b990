"""A faulty server bans no honest device, and attackers cannot make a server suspect itself."""

import itertools
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from support.audit_samples import ScriptedAudits, finish
from support.cluster import summary_in
from support.expected_errors import raises
from support.miscomputing import at_first, miscompute
from support.notices import codes
from support.parity import is_replayed, run_simulated
from support.samples import small, with_estimator

from comlad.errors import RoundError
from comlad.rounds.arithmetic import ArithmeticProbe
from comlad.rounds.device_settings import Devices
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_cli.engines.run import RunSettings, run_prepared
from comlad_server.audit.confirmation import Confirmation, blames_server, describe_miscomputations
from comlad_server.audit.verifier import Verifier
from comlad_server.records.findings import Finding, standing_bans
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.hooks import Workload

RESUMING = RunSettings(checkpoint_every=100, resume=True)


def audited(*assignments: str, attackers: tuple[int, ...] = (), **changes: Any) -> PreparedRun:
    """Five devices with f = 1, whose replies are all audited."""
    own = {
        "rounds": 4,
        "devices": {"count": 5, "tolerate": 1, "byzantine": list(attackers)},
        "aggregator": {"before": [{"kind": "arc"}]},
        "attack": {"kind": "sign-flip"} if attackers else None,
        "audit": {"per_round": 5, "closing": 1},
    }
    return small(*assignments, **own | changes)


def banned(summary: dict[str, Any]) -> list[int]:
    return sorted(each["device"] for each in summary["audit"]["caught"] if each["out"])


@pytest.mark.parametrize(("kind", "wrong_count"), [("plain", 1), ("rosdhb", 3)])
def test_a_short_fault_in_the_last_round_only_causes_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, wrong_count: int
) -> None:
    """The last round confirms its mismatches at once, so not even a provisional ban follows."""
    prepared = audited(**with_estimator(kind))
    healthy = run_simulated(prepared, tmp_path / "healthy")
    miscompute(monkeypatch, at_first(wrong_count, device=3, round=3))

    summary = run_simulated(prepared, tmp_path / "faulty")

    assert (summary["audit"], summary["model_sha256"]) == (
        healthy["audit"],
        healthy["model_sha256"],
    )
    assert set(codes(summary)) - set(codes(healthy)) == {"audit-miscomputed"}


def test_frequent_miscomputations_stop_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    miscompute(monkeypatch, lambda _, round, __: round > 0, "verifier")

    with raises("server-fault", error=RoundError):
        run_simulated(audited(), tmp_path)

    assert not summary_in(tmp_path)["audit"]["caught"]


def test_an_attacker_cannot_stop_a_run_whose_gradients_are_not_repeatable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = itertools.count()
    monkeypatch.setattr(ArithmeticProbe, "fingerprint", lambda *_: b"%d" % next(calls))

    summary = run_simulated(audited(attackers=(3,)), tmp_path)

    assert banned(summary) == [3]
    assert "stopped" not in summary


@pytest.mark.parametrize("subsets", [range(5), [2]])
def test_a_fault_that_begins_later_stops_the_run_and_keeps_earlier_bans(
    monkeypatch: pytest.MonkeyPatch, subsets: Any
) -> None:
    simulation = Simulation(audited(attackers=(3,)))
    finish(simulation, until=2)
    miscompute(monkeypatch, lambda _, __, subset: subset in subsets)
    fingerprint = ArithmeticProbe.fingerprint
    monkeypatch.setattr(
        ArithmeticProbe,
        "fingerprint",
        lambda probe, subset: b"wrong" if subset in subsets else fingerprint(probe, subset),
    )

    with raises("server-fault", error=RoundError):
        finish(simulation)

    assert list(simulation.session.coordinator.roster.banned) == [3]


def test_resumes_to_the_same_model_after_every_audit_has_failed(tmp_path: Path) -> None:
    prepared = audited("audit.per_round=1")
    with pytest.MonkeyPatch.context() as patch, raises("server-fault", error=RoundError):
        miscompute(patch, lambda _, round, __: round >= 2)
        run_prepared(prepared, tmp_path / "out", RESUMING)
    stopped = summary_in(tmp_path / "out")

    resumed = run_prepared(prepared, tmp_path / "out", RESUMING)

    assert (stopped["rounds"], stopped["audit"]["caught"]) == (2, [])
    assert resumed.model_sha256 == run_simulated(prepared, tmp_path / "healthy")["model_sha256"]


def test_lifts_all_bans_once_most_devices_have_failed(tmp_path: Path) -> None:
    """The server has always been wrong about one subset, so it cannot notice a change."""
    changes: dict[str, Any] = {"coding": {"tasks": "redrawn"}, "rounds": 8}
    prepared = audited("audit.reassign=false", **changes)
    with pytest.MonkeyPatch.context() as patch, raises("server-fault", error=RoundError):
        miscompute(patch, lambda _, __, subset: subset == 2)
        run_prepared(prepared, tmp_path, RESUMING)
    stopped = summary_in(tmp_path)

    resumed = run_prepared(prepared, tmp_path, RESUMING).to_json()

    assert [each["kind"] for each in stopped["audit"]["caught"]].count("cleared") == 2
    assert banned(stopped) == banned(resumed) == []
    assert resumed["accepted"] - stopped["accepted"] == 5 * (resumed["rounds"] - stopped["rounds"])
    assert is_replayed(tmp_path)


@pytest.mark.parametrize(("attackers", "tolerate"), [((0, 1), 0), ((0, 1), 2)])
def test_attackers_do_not_stop_the_run(
    tmp_path: Path, attackers: tuple[int, ...], tolerate: int
) -> None:
    aggregator = {"kind": "mean"}
    prepared = audited(f"devices.tolerate={tolerate}", attackers=attackers, aggregator=aggregator)

    summary = run_simulated(prepared, tmp_path)

    assert banned(summary) == list(attackers)
    assert "audit-miscomputed" not in codes(summary)
    assert ("audit-caught-more-than-f" in codes(summary)) == (len(attackers) > tolerate)


def test_warns_of_the_false_bans_of_a_minority(tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        miscompute(patch, lambda device, _, __: device < 2)
        summary = run_simulated(audited(), tmp_path)

    assert "audit-caught-more-than-f" in codes(summary)


def test_a_cleared_device_can_be_banned_again() -> None:
    first = Finding(1, round=0, kind="wrong", reason="")
    cleared = Finding(1, round=2, kind="cleared", reason="", is_ban=False)
    second = Finding(1, round=4, kind="wrong", reason="")

    assert standing_bans([first, cleared, second]) == [second]


@pytest.mark.parametrize(
    ("failed", "lost", "retired", "is_blamed"),
    [(3, 5, (), True), (2, 5, (), False), (3, 4, (), False), (3, 4, (7,), True)],
    ids=["both", "only f", "only half", "more than half of the remaining devices"],
)
def test_blames_the_server_beyond_f_and_beyond_half_of_the_devices(
    failed: int, lost: int, retired: tuple[int, ...], is_blamed: bool
) -> None:
    devices = Devices(count=8, tolerate=2, retired=retired)

    assert blames_server(range(failed), range(lost), devices) == is_blamed


@pytest.mark.parametrize("before_resume", [0, 3])
def test_each_server_process_stops_at_its_own_third_miscomputation(before_resume: int) -> None:
    prepared = audited()
    probe = ArithmeticProbe(prepared.method.local)
    confirmation = Confirmation(
        Mock(Verifier, workload=Workload()), probe, miscomputations=before_resume
    )

    for _ in range(2):
        confirmation.note_miscomputation()
    with raises("server-fault", error=RoundError):
        confirmation.note_miscomputation()

    assert confirmation.miscomputations == before_resume + 3


@pytest.mark.parametrize(("faults", "miscomputations"), [(0, 0), (1, 1)])
def test_checks_only_the_subset_of_a_failed_reply(
    caplog: pytest.LogCaptureFixture, faults: int, miscomputations: int
) -> None:
    server = ScriptedAudits()
    server.verifier.failures[2] = 1
    server.probe.faults.update({1: 9, 2: faults})

    server.audit(0, sampled=[1, 2])

    assert server.confirmation.miscomputations == miscomputations
    assert ("disagreed 1 time" in caplog.text) == bool(faults)
    # The start has computed the seven references, and repeated the first one.
    assert server.verifier.workload.gradients == 7 + 1 + 1


def test_a_reference_that_changes_twice_stops_the_run() -> None:
    server = ScriptedAudits()
    server.probe.faults[2] = 2

    with pytest.raises(RoundError, match="subset 2 changed"):
        server.confirmation.check_server([3, 2])


@pytest.mark.parametrize(("results", "is_used"), [("aaa", True), ("aba", True), ("abb", False)])
def test_uses_the_references_if_one_of_two_repetitions_matches(results: str, is_used: bool) -> None:
    first_subset = iter(results)
    probe = Mock(fingerprint=lambda subset: b"other" if subset else next(first_subset).encode())
    probe.local.device_count = 3

    confirmation = Confirmation(Mock(Verifier, workload=Workload()), probe)

    assert confirmation.fingerprint == (b"aotherother" if is_used else b"")


def test_the_warning_counts_the_miscomputations() -> None:
    assert "disagreed 2 times" in describe_miscomputations(2).text
