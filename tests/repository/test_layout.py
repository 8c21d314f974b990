"""The shape of the source tree. The import contracts are in pyproject.toml."""

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = {
    "common": ROOT / "common/comlad",
    "server": ROOT / "server/comlad_server",
    "device": ROOT / "device/comlad_device",
    "deploy": ROOT / "deploy/comlad_deploy",
    "lab": ROOT / "lab/comlad_lab",
}
# The folders of tests for something that is not a package of the product.
NOT_MIRRORED = {"lab/bench"}


def folders_with_modules(top: Path) -> set[Path]:
    """List the folders below `top` that contain Python files, relative to it."""
    return {path.parent.relative_to(top) for path in top.rglob("*.py")}


def test_the_library_has_few_entries() -> None:
    library = PACKAGES["common"]
    files = [path for path in library.iterdir() if path.is_file()]
    packages = list(library.glob("*/__init__.py"))

    assert len(files) + len(packages) <= 14


@pytest.mark.parametrize("program", ["server", "device"])
def test_a_program_has_few_loose_modules(program: str) -> None:
    assert len(list(PACKAGES[program].glob("*.py"))) <= 8


def test_tests_have_no_loose_modules() -> None:
    assert [path.name for path in (ROOT / "tests").glob("*.py")] == ["conftest.py"]


@pytest.mark.parametrize("top", PACKAGES)
def test_tests_mirror_the_source_tree(top: str) -> None:
    package = PACKAGES[top]

    for folder in folders_with_modules(ROOT / "tests" / top):
        mirrors_a_package = (package / folder).is_dir()
        mirrors_a_module = (package / f"{folder}.py").is_file()
        assert mirrors_a_package or mirrors_a_module or f"{top}/{folder}" in NOT_MIRRORED, folder
