"""The shipped copy of the dataset a9a, and the facts in its README."""

import bz2
from hashlib import sha256
from pathlib import Path

import pytest

import comlad_cli.study.shipped
from comlad.problems.datasets import SampleData

FOLDER = Path(comlad_cli.study.shipped.__file__).parent / "a9a"
README = (FOLDER / "README.md").read_text("utf-8")


@pytest.mark.parametrize("name", ["a9a", "a9a.t"])
def test_has_the_published_digest(name: str) -> None:
    content = bz2.decompress((FOLDER / f"{name}.bz2").read_bytes())

    assert f"{sha256(content).hexdigest()}  {name}\n" in README


@pytest.mark.long
def test_loads_with_its_narrower_test_file() -> None:
    problem = SampleData(data="a9a.bz2", test="a9a.t.bz2", standardize=False)

    data = problem.resolve_paths(FOLDER).load(1, 0)

    for part in (data.train, data.held_out):
        count, width = part["features"].shape
        assert width == 123  # a9a has 123 features, but its test file has only 122
        assert f"| {count:,} | {part['labels'].sum():,} |" in README
