from pathlib import Path
from unittest.mock import Mock

import pytest
from support.expected_errors import raises

from comlad.problems import Pretrained
from comlad_server.storage.output_directory import check_initial_model


def fine_tuning(base: Path) -> Mock:
    return Mock(start_from=None, problem=Mock(Pretrained, directories=[base]))


@pytest.mark.parametrize("base", [".", "fine-tuned"])
def test_refuses_to_delete_the_pretrained_model(tmp_path: Path, base: str) -> None:
    with raises("conflict", "--out"):
        check_initial_model(tmp_path, fine_tuning(tmp_path / base))


@pytest.mark.parametrize("base", ["base", "checkpoints/step-500"])
def test_accepts_a_pretrained_model_that_the_run_does_not_replace(
    tmp_path: Path, base: str
) -> None:
    check_initial_model(tmp_path, fine_tuning(tmp_path / base))
