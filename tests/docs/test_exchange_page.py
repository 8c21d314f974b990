"""docs/exchange.md: its experiments run, and its defaults are those of the code."""

import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

from comlad.experiment import prepare, read_experiment, write_experiment
from comlad.session import simulate

PAGE = (Path(__file__).parents[2] / "docs" / "exchange.md").read_text("utf-8")
FIRST, LOCAL, EXCHANGE, AUDIT = map(tomllib.loads, re.findall(r"```toml\n(.*?)```", PAGE, re.S))


def written(**tables: Any) -> dict[str, Any]:
    return write_experiment(read_experiment(FIRST | {"problem": {"kind": "quadratic"}} | tables))


def test_shows_the_defaults_of_the_keys() -> None:
    local = {"optimizer": {"learning_rate": 2e-4}}

    assert written(local=local)["local"]["optimizer"] == LOCAL["local"]["optimizer"]
    assert written(**EXCHANGE) == written(exchange={"coordinates": "top-k"})


@pytest.mark.parametrize(("column", "coordinates"), [*enumerate(["round-robin", "top-k", "all"])])
def test_shows_the_defaults_of_the_recipes(column: int, coordinates: str) -> None:
    rows = re.findall(r"^\| `(?:\[step\] )?(\w+)` \|([\d. |]+)$", PAGE, re.M)
    step = {key: float(cells.split("|")[column]) for key, cells in rows}
    exchange, values = {"coordinates": coordinates}, {"values": int(step.pop("values"))}

    assert step.keys() == {"learning_rate", "momentum"}
    assert written(exchange=exchange | values, step=step) == written(exchange=exchange)


@pytest.mark.torch
@pytest.mark.parametrize("more", [{}, AUDIT], ids=["round-robin", "audits"])
def test_has_experiments_that_train(more: dict[str, Any]) -> None:
    pytest.importorskip("torch")
    prepared = prepare(read_experiment(FIRST | more | {"rounds": 8}))

    first, *_, last = (prepared.objective.loss(state.model) for state, _ in simulate(prepared))

    assert last < first
