"""The missing replies that mark a networked run, and those that its experiment explains."""

from dataclasses import replace
from typing import Any

import pytest
from support.cluster import SMALL
from support.study_samples import result

from comlad.experiment.toml_tables import read_experiment, write_experiment
from comlad.rounds.stages.failure import Failure, FailureReason
from comlad_cli.study.absences import describe_absences
from comlad_server.records.round_record import Participation, RoundRecord


def round_with(
    gone: tuple[int, ...] = (), reason: FailureReason = FailureReason.DISCONNECTED, **outcomes: Any
) -> RoundRecord:
    failures = dict.fromkeys(gone, Failure(reason))
    return RoundRecord(0, 1.0, Participation(**outcomes), {}, {}, failures=failures)


LATE = round_with(missing=frozenset({3}))
LOST = round_with(missing=frozenset({3}), gone=(3,))
STILL_WORKING = round_with(missing=frozenset({3}), gone=(3,), reason=FailureReason.LATE)


@pytest.mark.parametrize(
    ("record", "tables", "is_marked"),
    [
        (LATE, {}, True),
        (round_with(rejected={3: "invalid"}), {}, True),  # garbage does not hide an absence
        (round_with(gone=(3,)), {}, False),  # it left after its reply was accepted
        (LOST, {"devices": {"count": 4, "byzantine": [3]}, "attack": {"kind": "alie"}}, False),
        (LOST, {"devices": {"count": 4, "byzantine": [2]}, "attack": {"kind": "alie"}}, True),
        (LATE, {"devices": {"count": 4, "grace": 2}}, False),
        (STILL_WORKING, {"devices": {"count": 4, "grace": 2}}, False),
        (LOST, {"devices": {"count": 4, "grace": 2}}, True),
        (round_with(participants=(0, 1)), {"devices": {"count": 4, "per_round": 2}}, False),
        # The draw has avoided device 3, because it was not connected.
        (round_with((3,), participants=(0, 1)), {"devices": {"count": 4, "per_round": 2}}, True),
        (LOST, {"network": {"profile": "lte"}}, False),
    ],
)
def test_marks_only_absences_that_the_experiment_does_not_cause(
    record: RoundRecord, tables: dict[str, Any], is_marked: bool
) -> None:
    saved = write_experiment(read_experiment(SMALL | tables))

    text = describe_absences(saved, [round_with(), record])

    assert text == ("replies of device 3 are missing from 1 of 2 rounds" if is_marked else "")


def test_names_the_absent_devices_of_all_rounds() -> None:
    saved = write_experiment(read_experiment(SMALL))
    both = round_with(missing=frozenset({1}), rejected={2: "invalid"})

    text = describe_absences(saved, [both, round_with(), LATE])

    assert text == "replies of devices 1-3 are missing from 2 of 3 rounds"


def test_a_study_repeats_a_run_on_hosts_that_lacks_replies() -> None:
    complete = replace(result(loss=[2, 1]), hosts={"a": [0]})

    assert complete.is_reusable
    assert not replace(complete, absences="replies of device 0 are missing").is_reusable
