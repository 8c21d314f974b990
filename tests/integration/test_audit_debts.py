"""Bad links and crashes during audits suspend a device at most, and never ban it."""

import json
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from support.breaking_link import breaking_link
from support.clients import new_client
from support.cluster import PATIENCE_S, SMALL, devices, serving, wait_until
from support.loopback import LoopbackServer, loopback_server
from support.parity import replay

from comlad.rounds import CommittedStates
from comlad_deploy.keys._authority import make_keys
from comlad_lab.commands.verify import verify

pytestmark = pytest.mark.integration

AUDITED: dict[str, Any] = SMALL | {
    "rounds": 6,
    "devices": {"count": 4, "tolerate": 1, "deadline_s": PATIENCE_S},
    "estimator": {"kind": "byz-dm21"},
    "audit": {"per_round": 4, "closing": 2},
}
ENDLESS = AUDITED | {"rounds": 10**6}


def kinds(summary: dict[str, Any]) -> list[str]:
    return [finding["kind"] for finding in summary["audit"]["caught"]]


@pytest.fixture
def delivers(monkeypatch: pytest.MonkeyPatch) -> Event:
    """Until this event is set, device 0 claims that it has none of its states."""
    event = Event()
    find = CommittedStates.find

    def withhold(states: CommittedStates, device: int, digest: bytes) -> Any:
        state = find(states, device, digest)
        return state if device != 0 or event.is_set() else None

    monkeypatch.setattr(CommittedStates, "find", withhold)
    return event


def wait_for_suspension(server: LoopbackServer) -> None:
    wait_until(lambda: server.count("caught") > 0, "the suspension")


@pytest.mark.long
def test_a_state_arrives_over_a_link_that_keeps_breaking(tmp_path: Path) -> None:
    # The state has 320 kB, so it never fits into one connection.
    tables = AUDITED | {
        "rounds": 3,
        "problem": {"kind": "quadratic", "dimension": 20_000},
        "compressor": {"kind": "top-k", "keep": 0.1},
        "devices": AUDITED["devices"] | {"quorum": 4},
    }
    keys = tmp_path / "keys"
    make_keys(keys, 4, groups=["0-2", "3"])
    others, flaky = sorted(keys.glob("device*"), key=lambda path: "3" in path.name)

    with (
        serving(tables, tmp_path, keys=keys) as server,
        breaking_link(server.address, {"up": 300_000}) as link,
        devices(server.address, None, keys=others),
        devices(link.address, None, keys=flaky),
    ):
        server.end()

    summary = json.loads((server.out / "summary.json").read_text())
    assert link.breaks >= 2
    assert (summary["accepted"], summary["audit"]["replies"], kinds(summary)) == (12, 12, [])
    assert not (keys / "server/caught").exists()


@pytest.mark.long
@pytest.mark.parametrize("groups", [([0], [1, 2, 3]), ([0, 1], [2, 3])])
def test_withholding_suspends_a_device_but_keeps_its_certificate(
    tmp_path: Path, delivers: Event, groups: tuple[list[int], ...]
) -> None:
    keys = tmp_path / "keys"
    make_keys(keys, 4, groups=[f"{group[0]}-{group[-1]}" for group in groups])

    with loopback_server(AUDITED, tmp_path, keys=keys) as server, server.devices(*groups):
        summary = server.finish()

    assert kinds(summary) == ["unanswered", "overdue"]
    assert summary["audit"]["suspended"] == [0]
    assert summary["faults"]["rejected"] == 0
    assert all(0 in record.participation.missing for record in server.rounds()[2:])
    assert not (keys / "server/caught").exists()
    assert replay(AUDITED, server.out, AUDITED["rounds"]) == summary["model_sha256"]
    assert list(verify(server.out, rounds=1))


@pytest.mark.long
@pytest.mark.parametrize("quorum", [3, 4])
def test_a_device_is_reinstated_even_if_the_open_round_needs_it(
    tmp_path: Path, delivers: Event, quorum: int
) -> None:
    tables = ENDLESS | {"devices": AUDITED["devices"] | {"quorum": quorum}}

    with loopback_server(tables, tmp_path) as server, breaking_link(server.address) as link:
        server.connect([0], address=link.address)
        with server.devices([1, 2, 3]):
            wait_for_suspension(server)
            delivers.set()
            link.break_now()  # the server asks again on the next stream
            wait_until(lambda: server.count("reinstated") == 1, "the reinstatement")
            server.wait_for_reply(0)
            server.wait_for_rounds(2)
            summary = server.stop()

    assert kinds(summary) == ["unanswered"]
    assert not list(server.out.glob("audits/debts/*"))


def test_a_debt_survives_restarts_of_both_sides(tmp_path: Path, delivers: Event) -> None:
    def start_debtor(server: LoopbackServer) -> Any:
        return server.run(new_client(server.address, (0,), state=tmp_path / "state"))

    with loopback_server(ENDLESS, tmp_path) as server, server.devices([1, 2, 3]):
        start_debtor(server)
        wait_for_suspension(server)
        server.wait_for_rounds(3)
        server.stop()

    with loopback_server(ENDLESS, tmp_path, resume=True) as server, server.devices([1, 2, 3]):
        debtor = start_debtor(server)
        server.wait_for_rounds(3)
        assert all(0 in record.participation.missing for record in server.rounds())
        debtor.cancel()
        wait_until(lambda: server.count("gone") == 1, "the crash")
        delivers.set()
        start_debtor(server)
        server.wait_for_reply(0)
        summary = server.stop()

    assert server.count("reinstated") == 1
    assert not any(finding["out"] for finding in summary["audit"]["caught"])


@pytest.mark.long
def test_a_late_state_leads_to_a_ban_and_a_rollback(tmp_path: Path, delivers: Event) -> None:
    tables = ENDLESS | {
        "devices": AUDITED["devices"] | {"byzantine": [0]},
        "attack": {"kind": "sign-flip", "schedule": {"first": 1}},
        "audit": AUDITED["audit"] | {"heterogeneous": [0]},  # exempts it from lookbacks
    }

    with loopback_server(tables, tmp_path) as server, breaking_link(server.address) as link:
        with server.devices([1, 2, 3]):
            server.connect([0], address=link.address)
            wait_for_suspension(server)
            server.wait_for_rounds(2)
            delivers.set()
            link.break_now()
            wait_until(lambda: server.count("rollback") == 1, "the rollback")
            summary = server.stop()

    assert kinds(summary) == ["unanswered", "wrong"]
    assert [each["restored"] for each in summary["audit"]["rollbacks"]] == [1]
    assert any(line.startswith("confirmed") for line in verify(server.out))
