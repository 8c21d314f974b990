"""The measurements of the sites' updates, and the warnings about them."""

import json
from typing import Any

import pytest
from support.notices import codes
from support.run_events import round_event

from comlad.rounds import Devices
from comlad_server.advice._devices import check_devices
from comlad_server.advice._devices._checks import _median_range
from comlad_server.records import DeviceReview, Totals, to_json_values

Line = dict[str, Any]
EVEN = [0.2] * 5
IGNORING = [0.25, 0.25, 0.25, 0.25, 0.0]


def measured(norm: list[Any] | None = None, **measures: list[Any]) -> Line:
    norm = norm or [1.0] * 5
    missing = [device for device, value in enumerate(norm) if value is None]
    return {"replies": {"norm": norm, "distance": norm, **measures}, "missing": missing}


def table_of(
    lines: list[Line], experiment: Any = None, *, restarts: bool = False, **devices: Any
) -> DeviceReview:
    totals = Totals(5)
    for number, line in enumerate(lines):
        totals.add(round_event(number, 5, **line).record)
        if restarts:
            totals = Totals.from_json(totals.to_json())
    return DeviceReview(totals, Devices(count=5, **devices), seed=0, experiment=experiment or {})


def concerns(lines: list[Line], experiment: Any = None, **devices: Any) -> dict[int, str]:
    return dict(check_devices(table_of(lines, experiment, **devices)).concerns)


def with_samples(line: Line, *counts: int) -> Line:
    by_device = {str(device): count for device, count in enumerate(counts)}
    return line | {"claimed": {"samples": by_device}, "weights": by_device}


class TestColumns:
    def test_norms_are_relative_to_each_round_and_recent(self) -> None:
        lines = [measured([1, 1, 1, 1, 3])] * 30 + [measured([0.1, 0.1, 0.1, 0.2, 0.05])] * 6

        rows = table_of(lines).rows

        assert [row.norm for row in rows] == [row.distance for row in rows] == [1, 1, 1, 2, 0.5]

    def test_a_drawn_round_counts_by_its_weight_and_a_scheduled_round_once(self) -> None:
        sample = {"weight": 3, "norm": [1, 1, 1, 1, None], "influence": [0.25] * 4 + [None]}
        drawn = {"influence_sample": sample, "missing": [4]}
        lines = [{}, measured(influence=EVEN), {"skipped": "too few"}, drawn]

        influences = [row.influence for row in table_of(lines).rows]

        assert influences == pytest.approx([0.2375] * 4 + [0.05])

    def test_influence_is_unknown_unless_it_was_measured(self) -> None:
        assert {row.influence for row in table_of([measured()] * 9).rows} == {None}

    def test_survive_a_restart(self) -> None:
        line = measured([1, 2, 3, 4, 50], influence=IGNORING, alignment=EVEN, agreement=EVEN)
        lines = [line, {}, {}] * 8

        assert table_of(lines, restarts=True).rows == table_of(lines).rows

    def test_leave_out_the_rounds_before_a_rollback(self) -> None:
        search = {"round": 1, "devices": [4], "recomputed": 1, "found": True}
        rollback = {"rollback": search | {"restored": 0, "discarded": 2}}
        lines = [measured(influence=[0, 0, 0, 0, 1]), rollback, measured(influence=IGNORING)]

        assert [row.influence for row in table_of(lines).rows] == IGNORING

    @pytest.mark.parametrize(
        "norm", [[0] * 5, [0, 0, 0, 1, 1], [1e-300] * 4 + [1e308], [1e308] * 5]
    )
    def test_stay_finite(self, norm: list[float]) -> None:
        table = table_of([measured(norm, influence=EVEN)] * 9)

        json.dumps(to_json_values(table.rows), allow_nan=False)


class TestNorms:
    def test_name_the_device_and_the_ratio(self) -> None:
        table = table_of([measured([0, 1, 1, 1, 6])] * 3, names=("", "", "", "", "Quito"))

        assert codes(check_devices(table).warnings) == ["device-may-be-broken"] * 2
        assert [warning.devices for warning in check_devices(table).warnings] == [(0,), (4,)]
        assert [warning.text.partition(";")[0] for warning in check_devices(table).warnings] == [
            "check device 0: its updates are zero",
            "check device 4 (Quito): its updates are 6.0 times as large as the median",
        ]

    def test_follow_the_latest_updates(self) -> None:
        broken = [measured([1, 1, 1, 1, 6])] * 6

        assert concerns([measured()] * 50 + broken) == {4: "large"}
        assert concerns([measured()] + broken + [measured()] * 6) == {}

    def test_remember_a_huge_first_update(self) -> None:
        first = measured([1, 1, 1, 1, 50])
        later = [measured()] * 20

        assert concerns([first, *later]) == {4: "large"}

    def test_allow_for_the_number_of_samples(self) -> None:
        line = measured([0.01, 1, 1, 1, 30])

        assert concerns([with_samples(line, 10, 1000, 1000, 1000, 30_000)] * 5) == {}
        assert concerns([with_samples(line, *[1000] * 5)] * 5) == {0: "small", 4: "large"}

    def test_allow_for_scripts_of_unknown_size(self) -> None:
        scripts = {"problem": {"kind": "script"}}
        line = measured([1, 1, 1, 5, 7])

        assert concerns([line] * 5, scripts) == {4: "large"}
        assert concerns([with_samples(line, *[9] * 5)] * 5, scripts) == {3: "large", 4: "large"}

    def test_allow_for_a_device_that_converges_more_slowly(self) -> None:
        assert concerns([measured()] + [measured([0.01] * 4 + [0.1])] * 9) == {}
        assert concerns([measured()] + [measured([0.01] * 4 + [0.5])] * 9) == {4: "large"}

    def test_are_not_judged_if_they_mean_nothing(self) -> None:
        lines = [measured([1, 1, 1, 1, 6])] * 5

        assert concerns(lines, {"aggregator": {"kind": "fltrust", "trusted": 4}}) == {}
        assert concerns(lines, retired=(4,)) == {}


@pytest.mark.parametrize(
    ("losses", "round", "expected"),
    [
        ([2.3, 2.2, 2.4, 2.3, 7.0], 0, {4: "loss"}),
        ([2.3, 2.2, 2.4, 2.3, 7.0], 5, {}),
        ([0.5, 1.2, 2.3, 4.0, 7.0], 0, {}),  # all sites differ
        ([-1.0, 2.2, 2.4, 2.3, 7.0], 0, {}),
    ],
)
def test_an_initial_loss_must_stand_out(losses: list[float], round: int, expected: Any) -> None:
    reports = {str(i): {"round": round, "metrics": {"loss": x}} for i, x in enumerate(losses)}

    assert concerns([measured() | {"claimed": {"reports": reports}}]) == expected


class TestDirections:
    AGREEMENT = (0.3, 0.2, 0.1, 0.3, -0.2)

    def line(self, alignment: float) -> Line:
        return measured(agreement=list(self.AGREEMENT), alignment=[0.5] * 4 + [alignment])

    def test_name_a_device_that_disagrees_unless_the_aggregate_follows_it(self) -> None:
        assert concerns([self.line(alignment=0.1)] * 10) == {4: "opposed"}
        assert concerns([self.line(alignment=0.4)] * 10) == {}

    def test_count_only_many_early_rounds(self) -> None:
        assert concerns([self.line(alignment=0.1)] * 9) == {}
        assert concerns([{}] * 20 + [self.line(alignment=0.1)] * 20) == {}

    def with_losses(self, line: Line, *later: float) -> list[Line]:
        """Eleven such lines, in which the sites' losses change from 2 to the later ones."""

        def reporting(round: int, losses: Any) -> Line:
            metrics = [{"round": round, "metrics": {"loss": loss}} for loss in losses]
            reports = {str(device): report for device, report in enumerate(metrics)}
            return line | {"claimed": {"reports": reports}}

        return [reporting(0, [2.0] * 5), *[line] * 9, reporting(10, later)]

    def test_spare_a_device_whose_data_the_model_learns(self) -> None:
        line = self.line(alignment=0.1)

        assert concerns(self.with_losses(line, 1, 1, 1, 1, 0.9)) == {}
        assert concerns(self.with_losses(line, 1, 1, 1, 1, 1.1)) == {4: "opposed"}

    def test_name_a_device_whose_loss_alone_has_risen(self) -> None:
        line = self.line(alignment=0.4)
        risen = self.with_losses(line, 1, 1, 1, 1, 4)

        (warning,) = check_devices(table_of(risen, restarts=True)).warnings
        assert (warning.code, warning.devices) == ("device-may-be-broken", (4,))
        assert warning.text.startswith("check device 4: its loss rose from 2 to 4")
        assert concerns(self.with_losses(line, 3, 3, 3, 3, 9)) == {}  # the run diverges
        assert concerns(risen, {"coding": {"load": 3, "tasks": "redrawn"}}) == {}

    def test_name_an_agreeing_device_only_if_its_loss_and_its_updates_are_large(self) -> None:
        ordinary = self.line(alignment=0.4)
        large = ordinary | {"replies": ordinary["replies"] | {"norm": [3, 1, 1, 1, 1]}}

        assert concerns(self.with_losses(large, 9, 1, 1, 1, 1)) == {0: "worse"}
        assert concerns(self.with_losses(large, 4, 1, 1, 1, 1)) == {}
        assert concerns(self.with_losses(ordinary, 9, 1, 1, 1, 1)) == {}


class TestIgnoredDevices:
    def test_are_named_with_their_influence(self) -> None:
        (warning,) = check_devices(table_of([measured(influence=IGNORING)] * 9)).warnings

        assert (warning.code, warning.devices) == ("devices-ignored", (4,))
        assert warning.text.endswith("influence 0.0% instead of 20.0%")

    def test_exclude_small_and_rarely_sampled_devices(self) -> None:
        small = with_samples(measured(influence=[0.2475] * 4 + [0.01]), 99, 99, 99, 99, 4)
        absent = measured([1, 1, 1, 1, None], influence=[0.25] * 4 + [None])

        assert concerns([small] * 9) == {}
        assert concerns([measured(influence=EVEN)] * 6 + [absent] * 90) == {}

    def test_exclude_devices_whose_larger_updates_are_only_scaled_down(self) -> None:
        line = measured([1, 1, 1, 1, 3.5], influence=[0.23] * 4 + [0.08])

        assert concerns([line] * 9) == {}

    def test_exclude_devices_that_a_huge_update_drowns_out(self) -> None:
        line = measured([1, 1, 1, 1, 996], influence=[0.001] * 4 + [0.996])

        assert concerns([line] * 9) == {4: "large"}

    def test_exclude_devices_that_may_have_been_unlucky(self) -> None:
        picks = [measured(influence=[float(i == pick) for i in range(5)]) for pick in range(4)]

        assert concerns(picks * 2) == {}
        assert concerns(picks * 7) == {4: "ignored"}

    def test_exclude_attackers_and_shared_data(self) -> None:
        lines = [measured(influence=IGNORING)] * 9

        assert concerns(lines, byzantine=(4,)) == {}
        assert concerns(lines, {"coding": {"load": 1, "tasks": "redrawn"}}) == {}


class TestGroups:
    @staticmethod
    def review(norms: list[float], f: int) -> DeviceReview:
        count = len(norms)
        totals = Totals(count)
        for number in range(3):
            totals.add(round_event(number, count, **measured(norms)).record)
        return DeviceReview(totals, Devices(count=count, tolerate=f), seed=0)

    @pytest.mark.parametrize(
        ("norms", "f"),
        [
            ([0.5] * 8 + [1] * 4 + [6] * 8, 8),  # IPM has moved the median
            ([0.5] * 8 + [1] * 4 + [3] * 5 + [6] * 3, 8),
            ([1] * 3 + [9] * 2, 1),
            ([1] * 7 + [9] * 3, 0),
        ],
    )
    def test_accuse_nobody(self, norms: list[float], f: int) -> None:
        review = self.review(norms, f)

        assert [(each.code, each.devices) for each in check_devices(review).warnings] == [
            ("updates-form-groups", ())
        ]
        assert check_devices(review).concerns == {}

    @pytest.mark.parametrize(
        ("norms", "f"), [([1] * 7 + [9] * 3, 3), ([1] * 8 + [9] * 2, 0), ([1] * 37 + [9] * 3, 0)]
    )
    def test_leave_a_few_clear_outliers_named(self, norms: list[float], f: int) -> None:
        review = self.review(norms, f)

        assert check_devices(review).concerns == {i: "large" for i, x in enumerate(norms) if x > 1}
        assert "updates-form-groups" not in codes(check_devices(review).warnings)

    def test_do_not_hide_a_device_that_sends_zeros(self) -> None:
        review = self.review([0.0] + [1.0] * 6 + [9.0] * 3, f=1)

        assert list(check_devices(review).concerns) == [0]


class TestConfiguredAttackers:
    @staticmethod
    def warnings(norms: list[float], **devices: Any) -> list[tuple[str, tuple[int, ...]]]:
        count = len(norms)
        totals = Totals(count)
        for number in range(3):
            totals.add(round_event(number, count, **measured(norms)).record)
        review = DeviceReview(totals, Devices(count=count, **devices), seed=0)
        return [(notice.code, notice.devices) for notice in check_devices(review).warnings]

    @pytest.mark.parametrize("norm", [0, 0.001, 100])
    def test_need_no_check(self, norm: float) -> None:
        assert self.warnings([1] * 7 + [norm] * 3, byzantine=(7, 8, 9)) == []

    def test_do_not_hide_a_broken_honest_device(self) -> None:
        warnings = self.warnings([50.0] + [1] * 6 + [100] * 3, byzantine=(7, 8, 9))

        assert warnings == [("device-may-be-broken", (0,))]

    def test_explain_honest_devices_that_look_large(self) -> None:
        norms = [0.5] * 8 + [1] * 4 + [6] * 8  # as in `TestGroups`

        assert self.warnings(norms, byzantine=tuple(range(8))) == []

    def test_do_not_explain_groups_of_honest_devices(self) -> None:
        assert self.warnings([1.0] * 7 + [9.0] * 3, byzantine=(0,)) == [("updates-form-groups", ())]

    def test_can_be_any_device_if_they_are_redrawn(self) -> None:
        assert self.warnings([1.0] * 9 + [100.0], byzantine=1, redraw=True) == []

    def test_keep_their_concern_in_the_table(self) -> None:
        assert concerns([measured([1, 1, 1, 1, 9])] * 3, byzantine=(4,)) == {4: "large"}


@pytest.mark.parametrize(("f", "expected"), [(0, (1, 1)), (1, (0.75, 1.5)), (2, (0.5, 2))])
def test_f_attackers_can_move_the_median_norm_by_f_half_ranks(
    f: int, expected: tuple[float, float]
) -> None:
    assert _median_range([0.25, 0.5, 1, 2, 4], f) == expected


# Without the f = 2 smallest norms, the median is 2, so the limit is 4 × 2 = 8. It would be 6 with
# f = 1, and 10 with f = 3.
@pytest.mark.parametrize(("norm", "named"), [(7, []), (9, [7, 8])])
@pytest.mark.parametrize("updates", ["first", "latest"])
def test_two_norms_must_stand_out_without_any_f_devices(
    updates: str, norm: float, named: list[int]
) -> None:
    usual = measured([1] * 9)
    unusual = measured([1, 1, 1, 1, 1, 2, 3, norm, norm])
    lines = [unusual] + [usual] * 6 if updates == "first" else [usual] + [unusual] * 6
    totals = Totals(9)
    for number, line in enumerate(lines):
        totals.add(round_event(number, 9, **line).record)

    review = DeviceReview(totals, Devices(count=9, tolerate=2), seed=0)

    assert list(check_devices(review).concerns) == named
