import json
from typing import Any

import pytest
from support.samples import small

from comlad.errors import ConfigError, MessageError
from comlad_server.coordinator import inputs
from comlad_server.records.round_record import Participation, read_participation
from comlad_server.training.round_phases import RoundClaims
from comlad_server.training.session import Session


def line(number: int, missing: Any = (), **rejected: str) -> str:
    return json.dumps({"round": number, "missing": missing, "rejected": rejected, "loss": 0.5})


def config_error(*lines: str, rounds: int = 1) -> str:
    with pytest.raises(ConfigError) as caught:
        read_participation(lines, devices=3, rounds=rounds)
    return str(caught.value)


def test_has_missing_and_rejected_replies_of_each_round() -> None:
    lines = [line(0), line(1, [2, 0]), line(2, [1], **{"2": "too large"})]

    first, second, third = read_participation(lines, devices=3, rounds=3)

    assert first == Participation()
    assert second == Participation(frozenset({0, 2}))
    assert third == Participation(frozenset({1}), {2: "too large"})


def test_has_devices_that_recovered_their_state() -> None:
    record = json.dumps({"round": 0, "missing": [], "rejected": {}, "recovered": [2, 0]})

    (participation,) = read_participation([record], devices=3, rounds=1)

    assert participation == Participation(recovered=frozenset({0, 2}))


@pytest.mark.parametrize("key", ["recovered", "participants"])
@pytest.mark.parametrize("device", [3, -1, "1", 0.0, True])
def test_rejects_an_impossible_device(device: Any, key: str) -> None:
    record = json.dumps({"round": 0, "missing": [], "rejected": {}, key: [device]})

    assert config_error(record).endswith("but one is 3" if device == 3 else f"`$.{key}[0]`")


@pytest.mark.parametrize(
    ("samples", "found"),
    [
        ({"3": 5}, "3"),
        ({"0": 5, "1": 0}, "0"),
        ({"0": "7"}, "[...]`"),
    ],
)
def test_rejects_impossible_numbers_of_samples(samples: Any, found: str) -> None:
    record = json.dumps(
        {"round": 0, "missing": [0], "rejected": {}, "claimed": {"samples": samples}}
    )

    assert config_error(record).endswith(found)


def test_is_read_from_the_record_of_a_round() -> None:
    session = Session(small())
    opened = session.open_round()
    opened.replies.reject(3, MessageError("malformed"))
    session.coordinator.handle(inputs.Recovered(2))
    claims = RoundClaims(samples={0: 40, 2: 50})
    record = session.progress.record(session.close_round(opened, claims))

    (participation,) = read_participation([json.dumps(record.to_json())], devices=5, rounds=1)

    assert participation == Participation(
        frozenset({0, 1, 2, 4}), {3: "malformed"}, frozenset({2}), {0: 40, 2: 50}
    )


def test_ignores_rounds_beyond_those_of_the_experiment() -> None:
    assert len(read_participation([line(0), "not read any more"], devices=3, rounds=1)) == 1


def test_suggests_how_to_repeat_an_unfinished_run() -> None:
    assert "set rounds=2" in config_error(line(0), line(1), rounds=5)
    assert "--set" not in config_error(rounds=5)


@pytest.mark.parametrize(
    ("lines", "place"),
    [
        ([line(1)], "line 1 "),
        ([line(0), line(0)], "line 2 "),
        ([line(0, [3])], "line 1 "),
        ([line(0, [-1])], "line 1 "),
        ([line(0, ["1"])], "line 1 "),
        ([line(0, [0.0])], "line 1 "),
        ([line(0, [True])], "line 1 "),
        ([line(0, [], **{"7": "why"})], "line 1 "),
        ([line(0), '{"round": 1}'], "line 2 "),
        ([line(0, 7)], "line 1 "),
        ([line(0, [[]])], "line 1 "),
        (['{"round": 0, "missing": [], "rejected": []}'], "line 1 "),
        ([line(0)[:20]], "line 1 "),
        (["[]"], "line 1 "),
        ([""], "line 1 "),
        (["[" * 100_000], "line 1 "),
    ],
)
def test_names_the_invalid_line(lines: list[str], place: str) -> None:
    assert config_error(*lines, rounds=2).startswith(place)
