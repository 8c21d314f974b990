import json
from pathlib import Path
from typing import Any

import pytest
from support.summaries import summary_with

from comlad.errors import ConfigError
from comlad_server.records.reader import read_summary
from comlad_server.records.summary import Summary


def test_keeps_null_apart_from_an_absent_key() -> None:
    assert summary_with(accuracy=None).to_json()["accuracy"] is None
    assert "accuracy" not in summary_with().to_json()


def test_keeps_a_zero_count_and_an_empty_list_of_attackers() -> None:
    table = summary_with(decode_failed=0, configured_byzantine=[]).to_json()

    assert (table["decode_failed"], table["configured_byzantine"]) == (0, [])


def test_has_integer_ids_where_the_file_has_strings() -> None:
    summary = summary_with(lost_states={"3": 1})

    assert summary.lost_states == {3: 1}
    assert summary.to_json()["lost_states"] == {"3": 1}
    assert Summary.from_json(summary.to_json()) == summary


@pytest.mark.parametrize(
    ("damage", "place"),
    [
        ({"rounds": "3"}, "rounds"),
        ({"loss": {"initial": 1.0}}, "final"),
        ({"claimed": {"-1": {}}}, "claimed"),
        ({"notices": ["text"]}, "notices"),
    ],
)
def test_names_the_damaged_key(damage: dict[str, Any], place: str, tmp_path: Path) -> None:
    (tmp_path / "summary.json").write_text(json.dumps(summary_with().to_json() | damage))

    with pytest.raises(ConfigError, match=place) as caught:
        read_summary(tmp_path)

    assert caught.value.code == "unreadable"
