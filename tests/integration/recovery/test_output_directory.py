"""A run writes only to its own directory, and a finished run keeps a usable model."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from subprocess import PIPE
from typing import Any

import numpy as np
import pytest
import tomli_w
from support.cluster import comlad as comlad_command
from support.cluster import running, summary_in, wait_until
from support.expected_errors import raises
from support.loopback import loopback_server

import comlad
from comlad.errors import RoundError
from comlad.experiment.files import read_experiment_file
from comlad_cli.main import main
from comlad_server.records.events.startup import RunAlreadyFinished
from comlad_server.setup.prepare import prepare
from comlad_server.storage.join_file import JoinFile

pytestmark = pytest.mark.integration

TABLES: dict[str, Any] = {
    "rounds": 6,
    "devices": {"count": 3},
    "problem": {"kind": "softmax-regression", "data": "iris"},
    "step": {"learning_rate": 0.5},
}
# The script pauses in round 3, until the test lets it continue. Its state changes the model.
SCRIPT = """
import time
from pathlib import Path

import numpy as np

import comlad

model = {"weight": np.zeros(2), "scale": np.ones(2)}
state = {"steps": np.zeros(1)}
with comlad.join(model, state=state, never_undo={"uses": 0}) as run:
    for round in run:
        while round.number == 3 and Path("pause").exists():
            Path("paused").touch()
            time.sleep(0.01)
        (run.directory / "round.txt").write_text(str(round.number))
        state["steps"] += 1
        model["weight"] += state["steps"]
        round.send(samples=1)
"""
SCRIPT_TABLES = {
    "rounds": 6,
    "preset": "fedavg",
    "devices": {"count": 1, "command": ["python", "train.py"]},
    "problem": {"kind": "script"},
}
LOST = "was moved, deleted or replaced during the run"
OUT = Path("out")


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    Path("script.toml").write_text(tomli_w.dumps(SCRIPT_TABLES))
    Path("iris.toml").write_text(tomli_w.dumps(TABLES))


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


def replace_log() -> None:
    shutil.copy(OUT / "rounds.jsonl", "copy")
    Path("copy").replace(OUT / "rounds.jsonl")


def replace_run() -> None:
    shutil.rmtree(OUT)
    comlad.run(TABLES, {"seed": 1}, out=OUT)


CHANGES: dict[str, Callable[[], object]] = {
    "renamed": lambda: OUT.rename("renamed"),
    "deleted": lambda: shutil.rmtree(OUT),
    "replaced": replace_run,
    "log deleted": (OUT / "rounds.jsonl").unlink,
    "log emptied": lambda: (OUT / "rounds.jsonl").write_bytes(b""),
    "log replaced": replace_log,
}


@contextmanager
def paused_run(*options: str) -> Iterator[Any]:
    """A process of `comlad run`, which waits in round 3 until the file "pause" is deleted."""
    Path("pause").touch()
    command = comlad_command("run", "script.toml", "--out=out", "--checkpoint-every=2", *options)
    with running(
        command, stdout=PIPE, stderr=PIPE, env=os.environ | {"BROWSER": "true"}
    ) as process:
        wait_until(Path("paused").exists, "round 3")
        wait_until((OUT / "checkpoints/round-0000000002.npz").exists, "the checkpoint")
        yield process


class TestRunningRun:
    @pytest.mark.parametrize("change", CHANGES)
    @pytest.mark.parametrize("round", [3, TABLES["rounds"]])
    def test_stops_and_writes_nothing_more(self, change: str, round: int) -> None:
        rounds = []
        left = []

        def on_round(number: int, _: object) -> None:
            rounds.append(number)
            if number == round:
                CHANGES[change]()
                left.append(contents(OUT))

        with pytest.raises(OSError, match=LOST):
            comlad.run(TABLES, {"evaluation.every": 1}, out=OUT, on_round=on_round)

        assert rounds[-1] == round
        assert [contents(OUT)] == left

    def test_on_a_server_stops_after_one_round(self, tmp_path: Path) -> None:
        with loopback_server(TABLES, tmp_path) as server:
            replace_run()
            before = contents(OUT)
            server.connect(range(3))

            with pytest.raises(OSError, match=LOST):
                server.finish()

        assert server.rounds() == []
        assert contents(OUT) == before

    def test_appends_no_join_to_its_successor(self) -> None:
        comlad.run(TABLES, out=OUT)
        joins = JoinFile(OUT)
        replace_log()

        with pytest.raises(OSError, match=LOST):
            joins.append({})

    def test_is_resumed_under_its_new_name(self) -> None:
        with paused_run() as process:
            OUT.rename("renamed")
            Path("pause").unlink()
            _, errors = process.communicate()

        assert process.returncode == 1
        assert LOST in errors
        assert not OUT.exists()

        # Round t adds t + 1, unless the script has lost its state.
        resumed = comlad.run("script.toml", engine="processes", out="renamed", resume=True)
        assert resumed.summary["resumed"][0]["round"] == 2
        assert 1 + 2 + 3 + 4 + 5 + 6 in resumed.model

    @pytest.mark.parametrize("ending", ["next round", "signal"])
    @pytest.mark.parametrize("engine", ["processes", "inprocess"])
    def test_neither_changes_nor_shows_its_successor(self, engine: str, ending: str) -> None:
        with paused_run(f"--engine={engine}", "--open") as process:
            replace_run()
            before = contents(OUT)
            if ending == "signal":
                process.terminate()
            else:
                Path("pause").unlink()
            output, _ = process.communicate()

        assert process.returncode != 0
        assert "verdict" not in output
        assert contents(OUT) == before


def flip_last_bit(file: Path) -> None:
    data = bytearray(file.read_bytes())
    data[-1] ^= 1
    file.write_bytes(data)


DAMAGES: dict[str, Callable[[Path], object]] = {
    "deleted": Path.unlink,
    "truncated": lambda file: file.write_bytes(file.read_bytes()[:40]),
    "flipped": flip_last_bit,
}
# The loss is largest at the start, so the best model differs from the final one.
WITH_BEST = TABLES | {"evaluation": {"every": 1, "maximize": "loss"}}


class TestFinishedRun:
    @pytest.mark.parametrize("damage", DAMAGES)
    @pytest.mark.parametrize("name", ["model.npy", "model.json", "best/model.npy"])
    def test_gets_its_model_back(self, name: str, damage: str) -> None:
        comlad.run(WITH_BEST, out=OUT)
        before = contents(OUT)
        assert before[OUT / "model.npy"] != before[OUT / "best/model.npy"]
        DAMAGES[damage](OUT / name)

        comlad.run(WITH_BEST, out=OUT, resume=True)

        assert before.items() <= contents(OUT).items()

    def test_gets_the_named_tensors_of_a_script_back(self) -> None:
        comlad.run("script.toml", out=OUT)
        before = contents(OUT)
        flip_last_bit(OUT / "model.safetensors")
        edited = (OUT / "model.safetensors").read_bytes()

        comlad.run("script.toml", out=OUT, resume=True)

        assert contents(OUT) == before | {OUT / "model.safetensors.orig-1": edited}

    def test_is_restored_by_a_restarted_server(self, tmp_path: Path) -> None:
        comlad.run("iris.toml", out=OUT)
        before = contents(OUT)
        (OUT / "model.npy").unlink()
        prepared = prepare(read_experiment_file(Path("iris.toml")))

        with loopback_server(prepared, tmp_path, resume=True) as server:
            server.finish()

        (event,) = (each for each in server.events if isinstance(each, RunAlreadyFinished))
        assert "restoring model.npy" in event.message().text
        assert contents(OUT) == before

    @pytest.mark.parametrize("checkpoint", ["deleted", "flipped", "foreign"])
    def test_is_an_error_without_the_model_and_its_checkpoint(self, checkpoint: str) -> None:
        model = comlad.run(TABLES, out=OUT).model.copy()
        (OUT / "model.npy").unlink()
        (file,) = OUT.glob("checkpoints/*.npz")
        if checkpoint == "foreign":  # the same settings, but a different model
            summary = (OUT / "summary.json").read_text()
            digest = summary_in(OUT)["model_sha256"]
            (OUT / "summary.json").write_text(summary.replace(digest, digest[::-1]))
        else:
            DAMAGES[checkpoint](file)

        with raises("unreadable", "--resume") as caught:
            comlad.run(TABLES, out=OUT, resume=True)

        assert "different --out" in str(caught.value)
        assert np.array_equal(comlad.run(TABLES, out="again").model, model)

    @pytest.mark.parametrize("damage", DAMAGES)
    def test_without_checksums_is_restored_from_its_checkpoint(self, damage: str) -> None:
        comlad.run(TABLES, out=OUT)
        before = contents(OUT)
        (OUT / "model.sha256").unlink()
        DAMAGES[damage](OUT / "model.npy")

        comlad.run(TABLES, out=OUT, resume=True)

        assert before.items() <= contents(OUT).items()

    @pytest.mark.parametrize("line", ["0", f"{'0' * 64}  ../iris.toml\n"])
    def test_replaces_invalid_checksums(self, line: str) -> None:
        comlad.run(TABLES, out=OUT)
        before = contents(OUT)
        with (OUT / "model.sha256").open("a") as file:
            file.write(line)

        comlad.run(TABLES, out=OUT, resume=True)

        assert before.items() <= contents(OUT).items()
        assert Path("iris.toml").exists()

    def test_that_has_diverged_still_matches_its_checksums(self) -> None:
        diverging = TABLES | {
            "rounds": 200,
            "problem": {"kind": "linear-regression"},
            "step": {"learning_rate": 1e6},
        }
        with raises("diverged", error=RoundError):
            comlad.run(diverging, out=OUT)
        shutil.rmtree(OUT / "checkpoints", ignore_errors=True)

        with raises("diverged", error=RoundError):
            comlad.run(diverging, out=OUT, resume=True)

    def test_lists_its_checksums_as_sha256sum_does(self) -> None:
        comlad.run(TABLES, out=OUT)

        digest = sha256((OUT / "model.npy").read_bytes()).hexdigest()
        assert f"{digest}  model.npy" in (OUT / "model.sha256").read_text().splitlines()


class TestCheckpointWithoutItsLog:
    CHECKPOINT = OUT / "checkpoints/round-0000000006.npz"

    def lose_all_but_the_checkpoints(self) -> None:
        for file in OUT.iterdir():
            if file.is_file() and file.name not in ("resolved.toml", "initial.safetensors"):
                file.unlink()

    def test_is_named_by_the_errors_and_starts_a_run(self) -> None:
        main(["run", "iris.toml", "--engine=inprocess", "--out=out", "--checkpoint-every=2"])
        self.lose_all_but_the_checkpoints()

        with raises("mismatch") as resumed:
            comlad.run("iris.toml", out=OUT, resume=True)
        with raises("unreadable", "start_from") as started:
            comlad.run("iris.toml", start_from=OUT)
        continued = comlad.run("iris.toml", start_from=self.CHECKPOINT)

        assert f"{self.CHECKPOINT}; begin a new run" in str(resumed.value)
        assert "name an .npz file in its checkpoints/" in str(started.value)
        # Full gradients and plain SGD have no state besides the model.
        assert continued.model == pytest.approx(comlad.run("iris.toml", {"rounds": 12}).model)

    def test_is_refused_if_it_is_damaged(self) -> None:
        comlad.run(TABLES, out=OUT)
        flip_last_bit(self.CHECKPOINT)

        with raises("unreadable", "start_from"):
            comlad.run(TABLES, start_from=self.CHECKPOINT)

    def test_has_the_buffers_of_a_script(self) -> None:
        script = SCRIPT.replace("state=state,", 'state=state, buffers=["scale"],')
        script = script.replace("round.send", 'model["scale"] *= 2\n        round.send')
        Path("train.py").write_text(script)
        comlad.run("script.toml", out=OUT)
        self.lose_all_but_the_checkpoints()

        comlad.run("script.toml", {"rounds": 1}, out="next", start_from=self.CHECKPOINT)

        assert np.load("next/buffers.npy").tolist() == [2**7] * 2

    def test_is_refused_for_a_script_with_different_tensors(self) -> None:
        comlad.run("script.toml", out=OUT)
        Path("train.py").write_text(SCRIPT.replace('"scale"', '"bias"'))

        with raises("mismatch", "start_from"):
            comlad.run("script.toml", start_from=self.CHECKPOINT)
