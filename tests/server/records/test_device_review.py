import json
from typing import Any

import pytest
from support.run_events import round_event

from comlad.errors import ConfigError
from comlad.rounds.device_settings import Devices
from comlad.rounds.evaluation import MetricReport
from comlad.rounds.stages.failure import Failure, FailureReason
from comlad_server.monitoring.advice.devices import check_devices, with_device_advice
from comlad_server.records.coverage import Coverage
from comlad_server.records.device_record import LatestFailure
from comlad_server.records.device_review import DeviceReview
from comlad_server.records.device_table import device_table
from comlad_server.records.events.script_versions import describe_versions
from comlad_server.records.status import RunState, RunStatus
from comlad_server.records.totals import Totals

Line = dict[str, Any]
SAMPLES = {"0": 600, "1": 300, "2": 100}
AUDITED: dict[str, list[int]] = {"audited": []}


def totals_of(*lines: Line, count: int = 3, restart_after: int | None = None) -> Totals:
    totals = Totals(count)
    for number, line in enumerate(lines):
        record = round_event(number, count, **line).record
        totals.add(type(record).from_text(record.to_text()))
        if number == restart_after:
            totals = Totals.from_json(totals.to_json())
    return totals


def table_of(totals: Totals, **devices: Any) -> DeviceReview:
    return DeviceReview(totals, Devices(count=totals.devices, **devices), seed=0)


def status_of(totals: Totals, **devices: Any) -> RunStatus:
    sites = table_of(totals, **devices)
    status = RunStatus.from_totals(
        totals, sites, name="", rounds=9, state=RunState.STOPPED, reason=""
    )
    return with_device_advice(status, sites)


def failed(device: int, reason: str, text: str = "") -> Line:
    return {"missing": [device], "failures": {str(device): {"reason": reason, "text": text}}}


def rolled_back(round: int, to: int) -> Line:
    search = {"round": round, "devices": [2], "recomputed": 1, "found": True}
    return {"rollback": search | {"restored": to, "discarded": round + 1 - to}}


def reported(round: int, *devices: int) -> Line:
    reports = {str(device): {"round": round, "metrics": {"accuracy": 0.9}} for device in devices}
    return {"claimed": {"samples": SAMPLES, "reports": reports}, "sites": {"accuracy": 0.9}}


class TestRows:
    def test_count_only_the_rounds_that_used_an_update(self) -> None:
        totals = totals_of({}, {"missing": [1]}, {"rejected": {"2": "bad"}}, {"skipped": "too few"})

        rows = table_of(totals).rows

        assert [(row.counted, row.last_counted) for row in rows] == [(3, 2), (2, 2), (2, 1)]
        assert [row.failure for row in rows] == [
            None,
            LatestFailure(FailureReason.LATE, 1, ""),
            LatestFailure(FailureReason.REJECTED, 2, "bad"),
        ]

    @pytest.mark.parametrize("restart_after", [None, 1, 3])
    def test_leave_out_rolled_back_rounds(self, restart_after: int | None) -> None:
        lines: list[Line] = [{}, {"missing": [1]}, {}, rolled_back(3, to=2), {"missing": [2]}]
        audited = [line | AUDITED for line in lines]
        twice = [*audited, rolled_back(5, to=1) | AUDITED]

        once_rows = table_of(totals_of(*audited, restart_after=restart_after)).rows
        twice_rows = table_of(totals_of(*twice, restart_after=restart_after)).rows

        assert [(row.counted, row.last_counted) for row in once_rows] == [(3, 4), (2, 4), (2, 1)]
        assert [(row.counted, row.last_counted) for row in twice_rows] == [(1, 0)] * 3

    @pytest.mark.parametrize("restart_after", [None, 1, 2])
    def test_keep_the_cause_of_an_absence(self, restart_after: int | None) -> None:
        crash = [{}, failed(0, "exception", "oops"), *[failed(0, "disconnected")] * 2]
        later_outage = [*crash, {}, *[failed(0, "disconnected")] * 2]

        crashed = table_of(totals_of(*crash, restart_after=restart_after)).rows[0]
        returned = table_of(totals_of(*later_outage, restart_after=restart_after)).rows[0]

        assert crashed.failure == LatestFailure(FailureReason.EXCEPTION, 1, "oops")
        assert returned.failure == LatestFailure(FailureReason.DISCONNECTED, 5, "")

    @pytest.mark.parametrize(
        ("next_round", "has_left"), [({}, False), (failed(1, "disconnected"), True)]
    )
    def test_tell_a_restart_from_an_end_just_after_an_update(
        self, next_round: Line, has_left: bool
    ) -> None:
        killed_but_counted = {"failures": {"1": {"reason": "signal"}}}

        row = table_of(totals_of(killed_but_counted, next_round)).rows[1]

        assert (row.has_left, row.failure) == (has_left, LatestFailure(FailureReason.SIGNAL, 0, ""))

    def test_show_the_capped_weight_beside_the_claimed_samples(self) -> None:
        totals = totals_of({"claimed": {"samples": SAMPLES}, "weights": SAMPLES | {"0": 100}}, {})

        rows = table_of(totals).rows

        assert [(row.samples, row.weight) for row in rows] == [(600, 0.2), (300, 0.6), (100, 0.2)]

    def test_have_equal_weights_only_once_an_unweighted_round_has_counted(self) -> None:
        assert table_of(totals_of()).rows[0].weight is None
        assert table_of(totals_of({})).rows[0].weight == 1 / 3

    @pytest.mark.parametrize("names", [("a", "b"), ("a", "b", "\x1b[2J"), ("a", "b", "c" * 41)])
    def test_need_one_printable_name_each(self, names: tuple[str, ...]) -> None:
        with pytest.raises(ConfigError, match="names"):
            Devices(count=3, names=names)


class TestWarnings:
    def test_are_empty_if_all_devices_take_part(self) -> None:
        versions = {"script_versions": dict.fromkeys("012", "a")}

        assert check_devices(table_of(totals_of(versions | reported(0, 0, 1, 2)))).warnings == []

    def test_name_a_device_that_leaves_and_the_metrics_that_lack_it(self) -> None:
        totals = totals_of(reported(0, 0, 1, 2), reported(1, 1, 2) | failed(0, "signal", "secret"))
        final = MetricReport(2, {"accuracy": 0.95})
        totals.add_reports(2, {1: final, 2: final}, {"accuracy": 0.95})

        table = table_of(totals, names=("Lyon", "", ""))

        assert table.coverage() == {"accuracy": Coverage(sites=2, of=3, samples=0.4)}
        assert [(warning.code, warning.devices) for warning in check_devices(table).warnings] == [
            ("last-rounds-lack-devices", (0,)),
            ("metrics-lack-devices", (0,)),
        ]
        assert [warning.text for warning in check_devices(table).warnings] == [
            "the last rounds lack the updates of 1 of 3 devices with 60% of the samples, so the "
            "model may be worse on their data: device 0 (Lyon) last counted in round 0 "
            "(signal in round 1)",
            "the latest site metrics cover only 2 of 3 devices with 40% of the samples, without "
            "device 0 (Lyon), so do not compare them with values that cover different devices",
        ]

    @pytest.mark.parametrize("evaluating", [(), (1, 2)])
    def test_name_a_failed_final_evaluation_once(self, evaluating: tuple[int, ...]) -> None:
        totals = totals_of(reported(0, 0, 1, 2))
        reports = dict.fromkeys(evaluating, MetricReport(1, {"accuracy": 0.95}))
        totals.add_reports(1, reports, {"accuracy": 0.95} if reports else {})
        totals.by_device.add_failure(0, Failure(FailureReason.EXCEPTION), round=None)

        (warning,) = check_devices(table_of(totals)).warnings

        assert warning.code == "metrics-lack-devices"
        assert ("final evaluation has failed" in warning.text) == (not evaluating)
        assert warning.devices == (0,)

    @pytest.mark.parametrize(
        ("last_rounds", "warns"),
        [
            ([{"missing": [1]}], False),
            ([{"missing": [1]}] * 3, True),
            ([failed(1, "disconnected")], True),
            ([*[failed(1, "disconnected")] * 5, {}], False),
            ([{"participants": [0, 2]}] * 5, False),
        ],
    )
    def test_tell_an_absence_from_bad_luck(self, last_rounds: list[Line], warns: bool) -> None:
        totals = totals_of(*[{}] * 40, *last_rounds)

        assert bool(check_devices(table_of(totals)).warnings) == warns

    def test_treat_a_retired_device_as_gone_but_not_as_missing(self) -> None:
        totals = totals_of(reported(0, 0, 1, 2), reported(1, 1, 2) | {"participants": [1, 2]})

        table = table_of(totals, retired=(0,))

        assert [(row.is_retired, row.weight) for row in table.rows[:2]] == [
            (True, None),
            (False, 0.5),
        ]
        assert str(table.coverage()["accuracy"]) == "2 of 2 devices"
        (warning,) = check_devices(table).warnings
        assert (warning.code, warning.devices) == ("metrics-lack-devices", (0,))

    def test_ignore_a_simulated_attacker(self) -> None:
        totals = totals_of(failed(1, "disconnected") | reported(0, 0, 2))

        assert check_devices(table_of(totals, byzantine=(1,))).warnings == []

    def test_let_a_simulated_attacker_run_its_own_versions(self) -> None:
        first = {"script_versions": {"0": "a", "1": "b", "2": "a"}}
        totals = totals_of(first, {"script_versions": {"1": "c"}})

        assert check_devices(table_of(totals, byzantine=(1,))).warnings == []
        assert len(check_devices(table_of(totals, byzantine=(0,))).warnings) == 2

    def test_report_a_change_of_version_but_not_a_restart(self) -> None:
        first = {"script_versions": dict.fromkeys("012", "a")}
        upgraded = {"script_versions": dict.fromkeys("012", "b")}

        assert check_devices(table_of(totals_of(first, first))).warnings == []
        (warning,) = check_devices(
            table_of(totals_of(first, {}, upgraded, restart_after=2))
        ).warnings
        assert (warning.code, warning.devices) == ("run-mixes-script-versions", (0, 1, 2))
        assert warning.text.endswith("devices 0-2 from a to b in round 2")

    def test_name_the_rarest_version_first_and_skip_unknown_ones(self) -> None:
        devices = Devices(count=4)

        warning = describe_versions({0: "new", 1: "new", 2: "old", 3: ""}, devices)

        assert warning is not None
        assert (warning.code, warning.devices) == ("script-versions-differ", (0, 1, 2))
        assert ": old on device 2, new on devices 0-1;" in warning.text
        assert describe_versions({0: "new", 3: ""}, devices) is None


@pytest.mark.parametrize(
    ("samples", "text"),
    [
        ({0: 1, 1: 999}, "1 of 2 devices with <1% of the samples"),
        ({0: 999, 1: 1}, "1 of 2 devices with >99% of the samples"),
        ({0: 1, 1: 3, 2: None}, "1 of 3 devices with 25% of the known samples"),
        ({0: 1, 1: None}, "1 of 2 devices"),
        ({0: None, 1: None}, "1 of 2 devices"),
        ({0: 5}, "1 of 1 devices"),
    ],
)
def test_never_overstates_the_coverage(samples: dict[int, int | None], text: str) -> None:
    assert str(Coverage.of_devices([0], samples)) == text


class TestTerminalTable:
    NAMES = ("University Hospital of Lyon", "Oslo", "")
    FIRST: Line = {  # noqa: RUF012  # never modified
        "claimed": {"samples": SAMPLES},
        "weights": SAMPLES,
        "script_versions": {"0": "1a2b3c4d", "1": "1a2b3c4d", "2": "v2"},
    }

    def test_shows_the_failure_beside_or_below_the_row(self) -> None:
        totals = totals_of(self.FIRST, failed(1, "non-finite update", "tensor 'w'"))
        status = status_of(totals, names=self.NAMES)

        wide = device_table(status, ["contribution", "failure"], width=100)
        narrow = device_table(status, ["contribution", "failure"], width=80)

        assert " ".join(wide[3].split()) == "1 Oslo 1 0 300 30% 1a2b3c4d non-finite update 1"
        assert wide[4] == "        └ tensor 'w'"
        assert " ".join(narrow[2].split()) == "0 University Hospital of Lyon 2 1 600 60% 1a2b3c4d"
        assert narrow[4] == "        └ non-finite update in round 1: tensor 'w'"
        assert max(map(len, wide)) <= 100
        assert max(map(len, narrow)) <= 80
        assert RunStatus.from_json(json.loads(json.dumps(status.to_json()))) == status

    def test_keeps_an_error_text_from_posing_as_a_row(self) -> None:
        text = "\x1b[2J\u202e\r\n     2  fake row" + " x" * 5000
        status = status_of(totals_of(self.FIRST, failed(1, "exception", text)))

        lines = device_table(status, ["contribution", "failure"], width=80)

        assert all(line.isprintable() and len(line) <= 80 for line in lines)
        assert [line[:6].strip() for line in lines[2:]] == ["0", "1", "", "", "", "2"]

    def test_picks_the_rare_version_and_the_failure_among_many_devices(self) -> None:
        versions = {str(device): "new" for device in range(100)} | {"70": "old"}
        totals = totals_of({"script_versions": versions} | failed(90, "signal"), count=100)

        lines = device_table(status_of(totals), ["contribution", "failure"], limit=2, width=80)

        assert [line[:7].strip() for line in lines[2:]] == ["70", "90", "98 more"]
