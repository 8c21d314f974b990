"""The commands of docs/guides/large-models.md."""

from pathlib import Path

import pytest
from safetensors.numpy import load_file
from support.document_text import code_blocks, read_page
from support.example_copies import copy_examples, run_script

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.torch]


def test_sharded_ranks_save_an_unsharded_model(tmp_path: Path) -> None:
    example = copy_examples(tmp_path, rounds=2) / "fsdp"
    (commands,) = code_blocks(read_page("docs/guides/large-models.md"), "sh")

    run_script(commands, tmp_path)

    # Each of the two ranks holds only five rows of the output layer.
    assert load_file(example / "out/fsdp/model.safetensors")["2.weight"].shape == (10, 64)
