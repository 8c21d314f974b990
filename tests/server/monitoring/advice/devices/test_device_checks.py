"""The measurements of the sites' updates, and the warnings about them."""

import json
from typing import Any

import pytest
from support.run_events import round_event

from comlad.rounds.device_settings import Devices
from comlad_server.monitoring.advice.devices import check_devices
from comlad_server.records.device_review import DeviceReview
from comlad_server.records.json_values import to_json_values
from comlad_server.records.totals import Totals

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


def ignored(lines: list[Line], experiment: Any = None, **devices: Any) -> tuple[int, ...]:
    return check_devices(table_of(lines, experiment, **devices)).ignored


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
        line = measured([1, 2, 3, 4, 50], influence=IGNORING)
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


class TestIgnoredDevices:
    def test_are_named_with_their_influence(self) -> None:
        (warning,) = check_devices(table_of([measured(influence=IGNORING)] * 9)).warnings

        assert (warning.code, warning.devices) == ("devices-ignored", (4,))
        assert warning.text.endswith("influence 0.0% instead of 20.0%")

    def test_exclude_small_and_rarely_sampled_devices(self) -> None:
        small = with_samples(measured(influence=[0.2475] * 4 + [0.01]), 99, 99, 99, 99, 4)
        absent = measured([1, 1, 1, 1, None], influence=[0.25] * 4 + [None])

        assert ignored([small] * 9) == ()
        assert ignored([measured(influence=EVEN)] * 6 + [absent] * 90) == ()

    def test_exclude_devices_whose_larger_updates_are_only_scaled_down(self) -> None:
        line = measured([1, 1, 1, 1, 3.5], influence=[0.23] * 4 + [0.08])

        assert ignored([line] * 9) == ()

    def test_exclude_devices_that_a_huge_update_drowns_out(self) -> None:
        line = measured([1, 1, 1, 1, 996], influence=[0.001] * 4 + [0.996])

        assert ignored([line] * 9) == ()

    def test_are_not_hidden_by_a_huge_update_that_is_ignored_too(self) -> None:
        line = measured([1, 1, 1, 1, 996], influence=[1 / 3] * 3 + [0, 0])

        assert ignored([line] * 9) == (3, 4)

    def test_exclude_devices_that_may_have_been_unlucky(self) -> None:
        picks = [measured(influence=[float(i == pick) for i in range(5)]) for pick in range(4)]

        assert ignored(picks * 2) == ()
        assert ignored(picks * 7) == (4,)

    def test_exclude_attackers_and_shared_data(self) -> None:
        lines = [measured(influence=IGNORING)] * 9

        assert ignored(lines, byzantine=(4,)) == ()
        assert ignored(lines, byzantine=1, redraw=True) == ()
        assert ignored(lines, retired=(4,)) == ()
        assert ignored(lines, {"aggregator": {"kind": "fltrust", "trusted": 4}}) == ()
        assert ignored(lines, {"coding": {"load": 1, "tasks": "redrawn"}}) == ()
