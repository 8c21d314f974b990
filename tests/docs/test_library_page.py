"""The examples that use aggregators and attacks without a run."""

import runpy

import pytest
from support.document_text import code_blocks, read_page
from support.example_copies import SCRIPTS


def test_blocks_of_the_page_run() -> None:
    _, _, page = read_page("docs/guides/python-api.md").partition("## Aggregate and attack arrays")

    exec(code_blocks(page, "python")[0], {})


@pytest.mark.long
@pytest.mark.parametrize("library", ["numpy", pytest.param("torch", marks=pytest.mark.torch)])
def test_training_loop_converges(library: str, capsys: pytest.CaptureFixture[str]) -> None:
    runpy.run_path(str(SCRIPTS / f"{library}_loop.py"))

    assert float(capsys.readouterr().out.rpartition(":")[2]) < 1e-3  # "loss: 1.2e-9"
