from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.expected_errors import raises
from support.summaries import summary_with

from comlad_server.records.checkpoint_format import checkpoint_path
from comlad_server.storage.checkpoints import Checkpoint
from comlad_server.storage.output_directory import check_initial_model, check_no_results
from comlad_server.storage.result_files import write_summary
from comlad_server.training.snapshot import Snapshot


def starting_from(directory: Path) -> Mock:
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "model.npy").touch()
    return Mock(start_from=str(directory))


@pytest.mark.parametrize("base", [".", "best"])
def test_refuses_to_delete_the_initial_model(tmp_path: Path, base: str) -> None:
    with raises("conflict", "--out"):
        check_initial_model(tmp_path, starting_from(tmp_path / base))


@pytest.mark.parametrize("base", ["base", "checkpoints/step-500"])
def test_accepts_an_initial_model_that_the_run_does_not_replace(tmp_path: Path, base: str) -> None:
    check_initial_model(tmp_path, starting_from(tmp_path / base))


@pytest.mark.parametrize(
    ("source", "round", "stopped", "is_refused"),
    [
        (".", 5, None, False),
        (".", 4, None, True),
        (".", 4, "by SIGTERM", False),
        ("different-run", 5, None, True),
        ("different-run", 6, None, True),
    ],
)
def test_a_finished_run_continues_only_from_its_own_last_checkpoint(
    tmp_path: Path, source: str, round: int, stopped: str | None, is_refused: bool
) -> None:
    write_summary(tmp_path, summary_with(rounds=5, stopped=stopped))
    path = checkpoint_path(tmp_path / source, round)
    checkpoint = Checkpoint(Snapshot(round, {}), rounds_bytes=0, path=path)

    with raises("exists", "--out") if is_refused else nullcontext():
        check_no_results(tmp_path, checkpoint, resume=True)
