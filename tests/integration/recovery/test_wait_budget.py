"""Which programs apply the default wait budget, and how a run reports the devices it left out."""

import sys
from pathlib import Path
from typing import Any

import pytest
from support.cluster import SMALL, devices, read_rounds, run_summary, serving, write_experiment_file
from support.loopback import loopback_server
from support.notices import codes, only_notice
from support.scripts import stranger

import comlad
from comlad_server.coordinator import _account
from comlad_server.records.events.training import WarningIssued

pytestmark = pytest.mark.integration

ROBUST: dict[str, Any] = SMALL | {
    "rounds": 3,
    "devices": {"count": 4, "tolerate": 1},
    "aggregator": {"kind": "median"},
}
# Device 3 misses every round, because the account has little more than 60 s.
STRAGGLER: dict[str, Any] = ROBUST | {
    "devices": {"count": 4, "tolerate": 1, "wait_budget": 1},
    "network": {"compute_s": [1, 1, 1, 500]},
}
ATTACKED: dict[str, Any] = {
    "devices": STRAGGLER["devices"] | {"byzantine": [3]},
    "attack": {"kind": "sign-flip"},
}


def saved_budget(summary: dict[str, Any]) -> Any:
    return summary["experiment"]["devices"].get("wait_budget")


class TestDefault:
    def test_applies_to_a_server_that_was_started_by_hand(self, tmp_path: Path) -> None:
        with serving(ROBUST, tmp_path) as server, devices(server.address, "0-3"):
            summary = server.finish()

        assert saved_budget(summary) == 9  # each device keeps its own data

    @pytest.mark.parametrize("engine", ["inprocess", "processes"])
    def test_does_not_apply_to_a_local_run(self, tmp_path: Path, engine: str) -> None:
        file = write_experiment_file(tmp_path, ROBUST)

        summary = run_summary(file, tmp_path / "out", f"--engine={engine}")

        assert saved_budget(summary) is None

    @pytest.mark.long
    def test_applies_to_a_local_run_with_an_external_attacker(self, tmp_path: Path) -> None:
        attacked = {
            "devices": {"count": 4, "byzantine": [3]},
            "attack": {"command": [sys.executable, "-m", "comlad_device", "--step-seconds=3600"]},
        }
        file = write_experiment_file(tmp_path, ROBUST | attacked)

        run_summary(file, tmp_path / "out", "--engine=processes")

        assert [each["left_out"] for each in read_rounds(tmp_path / "out")] == [[3]] * 3


class TestLeftOutDevice:
    def test_is_recorded_in_each_round(self, tmp_path: Path) -> None:
        comlad.run(STRAGGLER, out=tmp_path / "out")

        records = read_rounds(tmp_path / "out")
        assert [(each["missing"], each["left_out"]) for each in records] == [([3], [3])] * 3

    @pytest.mark.parametrize("is_listed", [False, True], ids=["unknown", "listed attacker"])
    def test_is_named_by_a_server_in_its_first_round(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_listed: bool
    ) -> None:
        monkeypatch.setattr(_account, "INITIAL_BALANCE_S", 0.1)
        tables = ROBUST | {"devices": STRAGGLER["devices"]}

        with (
            loopback_server(tables | ATTACKED if is_listed else tables, tmp_path) as server,
            server.devices(range(3)),
            stranger.Stranger(server.address, [3]),
        ):
            server.finish()

        issued = [event.notice for event in server.events if isinstance(event, WarningIssued)]
        live = [notice for notice in issued if notice.text.startswith("round ")]
        assert [record.participation.left_out for record in server.rounds()] == [{3}] * 3
        if is_listed:
            assert "devices-left-out" not in codes(issued)
        else:
            assert only_notice(live, "devices-left-out").text.startswith("round 0 ")

    def test_gets_one_warning_in_the_summary(self) -> None:
        summary = comlad.run(STRAGGLER).summary

        warning = only_notice(summary, "devices-left-out")
        assert warning.devices == (3,)
        assert "devices-mostly-absent" not in codes(summary)  # it would blame other settings
        assert all(part in warning.text for part in ("3 of 3 rounds", "wait_budget"))

    def test_stays_in_the_summary_after_a_resume(self, tmp_path: Path) -> None:
        comlad.run(STRAGGLER, out=tmp_path / "out")
        patient = STRAGGLER["devices"] | {"always_await": [3]}

        resumed = STRAGGLER | {"rounds": 5, "devices": patient}
        summary = comlad.run(resumed, out=tmp_path / "out", resume=True).summary

        assert "3 of 5 rounds" in only_notice(summary, "devices-left-out").text

    def test_is_not_in_the_summary_if_it_is_a_listed_attacker(self, tmp_path: Path) -> None:
        summary = comlad.run(STRAGGLER | ATTACKED, out=tmp_path / "out").summary

        assert [record["left_out"] for record in read_rounds(tmp_path / "out")] == [[3]] * 3
        assert "devices-left-out" not in codes(summary)

    def test_is_not_one_that_a_deadline_has_cut_off(self, tmp_path: Path) -> None:
        impatient = STRAGGLER | {"devices": STRAGGLER["devices"] | {"deadline_s": 2}}

        summary = comlad.run(impatient, out=tmp_path / "out").summary

        assert not any("left_out" in record for record in read_rounds(tmp_path / "out"))
        assert "devices-left-out" not in codes(summary)
