"""A run of a different format gets one error, and its files stay as they are."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from support.command_lines import PROGRAMS
from support.expected_errors import raises

import comlad
from comlad.config.saved import RUN_FORMAT
from comlad.config.toml import read_toml
from comlad_server.records.checkpoint_format import read_checkpoint, write_checkpoint

OUTDATED = f"but this version reads format {RUN_FORMAT}); use the version that wrote it"
CHECKPOINT = "old/checkpoints/round-0000000004.npz"
TABLES: dict[str, Any] = {
    "rounds": 4,
    "devices": {"count": 4, "byzantine": [3]},
    "problem": {"kind": "softmax-regression", "data": "iris"},
    "attack": {"kind": "sign-flip"},
    "aggregator": {"kind": "median"},
    "step": {"learning_rate": 0.1},
}


@pytest.fixture(autouse=True, params=["record without a format", "no record"])
def _with_an_old_run(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("iris.toml").write_text(tomli_w.dumps(TABLES))
    comlad.run(TABLES, out="old", progress=False)
    header, arrays = read_checkpoint(Path(CHECKPOINT))
    write_checkpoint(Path(CHECKPOINT), header | {"format": RUN_FORMAT - 1}, arrays)

    record = read_toml(Path("old/resolved.toml"))
    del record["format"]
    record["resolved"]["problem"]["removed_key"] = True
    if request.param == "no record":
        Path("old/resolved.toml").unlink()
        Path("old/experiment.toml").write_text(tomli_w.dumps(record["resolved"]))
    else:
        Path("old/resolved.toml").write_text(tomli_w.dumps(record))


def old_files() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path("old").rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    "command",
    [
        "comlad run iris.toml --out old --resume --engine inprocess",
        "comlad run iris.toml --out old --resume --engine processes",
        f"comlad run iris.toml --out new --resume-from {CHECKPOINT}",
        "comlad run iris.toml --out new --start-from old",
        "comlad run iris.toml --out new --start-from old/model.npy",
        "comlad run old/experiment.toml --out new",
        "comlad-server --experiment iris.toml --out old --resume --listen 127.0.0.1:0",
        "comlad run iris.toml --out new --engine inprocess --replay old/rounds.jsonl",
        "comlad report old",
        "comlad report old --replay",
        "comlad run old/resolved.toml --out new",
        "comlad dashboard old",
    ],
)
@pytest.mark.parametrize("is_finished", [True, False])
def test_commands_refuse_it(
    command: str, is_finished: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    if not is_finished:
        Path("old/summary.json").unlink()
    program, *arguments = command.split()
    before = old_files()

    with pytest.raises(SystemExit) as caught:
        PROGRAMS[program](arguments)

    assert capsys.readouterr().err.count(OUTDATED) == 1
    assert caught.value.code == 2
    assert old_files() == before


@pytest.mark.parametrize(
    "call",
    [
        lambda: comlad.load_results("old"),
        lambda: comlad.study({"experiment": TABLES | {"start_from": "old"}}, out="new", jobs=1),
        lambda: comlad.study({"experiment": {"from": "old/experiment.toml"}}, out="new", jobs=1),
    ],
    ids=["load_results", "study", "study with from"],
)
def test_the_python_api_refuses_it(call: Callable[[], object]) -> None:
    with raises("unreadable") as caught:
        call()

    assert OUTDATED in str(caught.value)


def test_a_crashed_run_without_a_checkpoint_does_not_restart() -> None:
    for path in old_files():
        if path.name not in ("experiment.toml", "resolved.toml", "rounds.jsonl"):
            path.unlink()
    before = old_files()

    with raises("unreadable") as caught:
        comlad.run(TABLES, out="old", resume=True)

    assert OUTDATED in str(caught.value)
    assert old_files() == before


def test_the_suggested_fix_works() -> None:
    assert comlad.run(TABLES, out="new", resume=True).summary["rounds"] == 4


def test_a_new_run_replaces_it_only_with_overwrite() -> None:
    with raises("exists", "--out"):
        comlad.run(TABLES, out="old")

    assert comlad.run(TABLES, out="old", overwrite=True).summary["rounds"] == 4


def test_a_new_run_that_crashed_before_saving_its_settings_is_not_outdated() -> None:
    Path("new").mkdir()
    Path("new/rounds.jsonl").touch()
    shutil.copy("iris.toml", "new/experiment.toml")

    assert comlad.run("new/experiment.toml", out="new", resume=True).summary["rounds"] == 4
