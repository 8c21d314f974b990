"""A removed key, kind or command gets an error that names a working replacement."""

from pathlib import Path
from typing import Any

import pytest
import tomli_w
from support.cluster import summary_in
from support.command_lines import PROGRAMS
from support.expected_errors import raises

import comlad
from comlad.config.removed import REMOVED

TABLES: dict[str, Any] = {
    "rounds": 4,
    "devices": {"count": 4},
    "problem": {"kind": "softmax-regression", "data": "iris"},
    "step": {"learning_rate": 0.1},
}
ATTACKED = TABLES | {"devices": {"count": 4, "byzantine": [3]}, "attack": {"kind": "sign-flip"}}
# Each entry has a key of an experiment, its value, and the expected advice.
SETTINGS = [
    pytest.param("problem.kind", "vision", REMOVED["problem", "vision"], id="vision"),
    pytest.param(
        "problem.kind", "language-model", REMOVED["problem", "language-model"], id="language-model"
    ),
    *(pytest.param(key, 1, advice, id=key) for (_, key), advice in REMOVED.items() if "." in key),
]
FROZEN_BATCH_NORM = """
from torch import nn

class Frozen(nn.Sequential):
    def train(self, mode=True):
        super().train(mode)
        self[0].eval()
        return self

def build():
    return Frozen(nn.BatchNorm1d(4), nn.Linear(4, 3))
"""

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("iris.toml").write_text(tomli_w.dumps(TABLES))


def run(command: str) -> None:
    program, *arguments = command.split()
    PROGRAMS[program](arguments)


def refusal(command: str, capsys: Capture) -> str:
    with pytest.raises(SystemExit) as caught:
        run(command)
    assert caught.value.code == 2
    return capsys.readouterr().err


@pytest.mark.parametrize(("key", "value", "advice"), SETTINGS)
class TestEverySetting:
    @pytest.mark.parametrize(
        "program", ["comlad run", "comlad-server --listen 127.0.0.1:0 --experiment"]
    )
    def test_in_a_file_or_an_option(
        self, key: str, value: object, advice: str, program: str, capsys: Capture
    ) -> None:
        table, name = key.split(".")
        tables = TABLES | {table: TABLES.get(table, {}) | {name: value}}
        Path("old.toml").write_text(tomli_w.dumps(tables))

        assert refusal(f"{program} old.toml", capsys).count(advice) == 1
        assert refusal(f"{program} iris.toml --set {key}={value}", capsys).count(advice) == 1

    def test_in_the_python_api(self, key: str, value: object, advice: str) -> None:
        with raises("removed", key) as caught:
            comlad.run(TABLES, {key: value})

        assert advice in str(caught.value)

    def test_in_one_variant_of_a_study(self, key: str, value: object, advice: str) -> None:
        table, name = key.split(".")
        axis = {"method": {"new": {}, "old": {table: {name: value}}}}

        with raises("removed", key) as caught:
            comlad.study({"experiment": TABLES, "axis": axis}, out="out")

        assert advice in str(caught.value)


@pytest.mark.parametrize("arguments", ["", "--help", "out --rounds 10"])
def test_verify_is_refused(arguments: str, capsys: Capture) -> None:
    assert REMOVED["command", "verify"] in refusal(f"comlad verify {arguments}", capsys)


def test_init_refuses_a_label(capsys: Capture) -> None:
    advice = REMOVED["option", "comlad init --label"]

    assert advice in refusal("comlad init table.csv --label churned", capsys)


@pytest.mark.parametrize(
    ("command", "row"),
    [
        ("comlad run iris.toml --set problem.data=devices", ("data source", "devices")),
        ("comlad split iris --devices 3", ("command", "split")),
        ("comlad run iris.toml --data own.csv", ("option", "--data")),
        ("comlad-device --data own.csv", ("option", "--data")),
        ("comlad-device --report", ("option", "--report")),
        ("comlad compose --devices 3 --own-data", ("option", "--own-data")),
    ],
)
def test_device_data_is_refused(command: str, row: tuple[str, str], capsys: Capture) -> None:
    assert refusal(command, capsys).splitlines()[-1].endswith(REMOVED[row])


@pytest.mark.parametrize(("key", "value"), [("data", "own-{device}.csv"), ("report", True)])
def test_a_study_refuses_device_data(key: str, value: object, capsys: Capture) -> None:
    Path("study.toml").write_text(tomli_w.dumps({key: value, "experiment": TABLES}))

    assert REMOVED["study key", key] in refusal("comlad study study.toml", capsys)


def test_a_misplaced_dataset_is_not_mistaken_for_device_data(capsys: Capture) -> None:
    assert "did you mean problem.data?" in refusal("comlad run iris.toml --set data=wine", capsys)


def test_a_study_refuses_listen(capsys: Capture) -> None:
    advice = REMOVED["option", "comlad study --listen"]

    assert advice in refusal("comlad study fig4.toml --listen 0.0.0.0:5757", capsys)
    assert advice not in refusal("comlad report out --listen 0.0.0.0:5757", capsys)


def test_a_study_refuses_a_directory(capsys: Capture) -> None:
    Path("first").mkdir()

    assert REMOVED["command", "study DIR"] in refusal("comlad study first", capsys)


def test_predict_is_refused(capsys: Capture) -> None:
    assert REMOVED["command", "predict"] in refusal("comlad predict out new.csv", capsys)


@pytest.mark.parametrize("search", [{}, {"budget": 8, "by": "loss"}])
def test_a_search_is_refused(search: dict[str, Any], capsys: Capture) -> None:
    Path("study.toml").write_text(tomli_w.dumps({"experiment": ATTACKED, "search": search}))

    assert REMOVED["key", "search"] in refusal("comlad study study.toml", capsys)


def test_a_text_trigger_is_refused() -> None:
    with raises("removed", "evaluation.trigger.phrase"):
        comlad.run(TABLES, {"evaluation.trigger.phrase": "cf"})


class TestReplacements:
    """test_own_model_page.py runs the vision model of the guide."""

    @pytest.mark.usefixtures("no_figures")
    def test_the_standard_attacks_replace_a_search(self) -> None:
        # The worker would need a second to import scikit-learn for the iris dataset.
        experiment = ATTACKED | {"rounds": 2, "problem": {"kind": "softmax-regression"}}
        _, settings = REMOVED["key", "search"].split(" set ")
        lines = [*settings.split(" and "), tomli_w.dumps({"seeds": 1, "experiment": experiment})]
        Path("study.toml").write_text("\n".join(lines))

        run("comlad study study.toml --out out --jobs 1")

        assert "worst" in Path("out/table.csv").read_text("utf-8")

    def test_a_run_with_audits_and_a_rollback_is_replayed(self, capsys: Capture) -> None:
        comlad.run(ATTACKED, {"audit.per_round": 1}, out="out")

        run("comlad report out --replay")

        assert summary_in(Path("out"))["audit"]["rollbacks"]
        assert "bit for bit" in capsys.readouterr().out

    @pytest.mark.torch
    def test_a_module_freezes_batch_norm(self) -> None:
        Path("frozen.py").write_text(FROZEN_BATCH_NORM)
        problem = {"kind": "torch", "model": "./frozen.py:build", "data": "iris"}

        # Audits would refuse a module that updates its statistics.
        result = comlad.run(TABLES | {"problem": problem, "audit": {}})

        assert result.summary["rounds"] == 4
