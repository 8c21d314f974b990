"""Code says "device" for anything with a device ID. A "site" is an organization."""

import re
import tokenize
from io import StringIO
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = (
    "common/comlad",
    "server/comlad_server",
    "device/comlad_device",
    "deploy/comlad_deploy",
    "lab/comlad_lab",
)
SITE = re.compile(r"(?<![a-z])sites?(?![a-z])|Sites?(?![a-z])|(?<![A-Z])SITES?(?![A-Z])")

# Users' files and programs depend on these names.
ALLOWED_NAMES = {
    "sites",  # the key of the site metrics in summary.json, rounds.jsonl and checkpoints
    "site_table",  # a key of summary.json
    "site_warnings",  # a key of the status
    "SITE_PREFIX",  # "site_", which starts the name of a site metric
}
# The term "site metric" follows that prefix, as in `FinishedRun.site_metrics`.
SITE_METRIC = re.compile(r"site_?metric", re.IGNORECASE)


def misnamed(source: str) -> set[str]:
    """The identifiers that contain the word "site" without a reason."""
    if not SITE.search(source):
        return set()
    tokens = tokenize.generate_tokens(StringIO(source).readline)
    names = {token.string for token in tokens if token.type == tokenize.NAME}
    return {name for name in names - ALLOWED_NAMES if SITE.search(SITE_METRIC.sub("", name))}


@pytest.mark.parametrize("package", PACKAGES)
def test_only_documented_names_say_site(package: str) -> None:
    files = sorted((ROOT / package).rglob("*.py"))
    assert files

    names = {name for file in files for name in misnamed(file.read_text("utf-8"))}
    modules = [file for file in files if SITE.search(str(file.relative_to(ROOT)))]

    assert names == set()
    assert modules == []


@pytest.mark.parametrize("name", ["site", "_site", "name_sites", "RankSite", "_SITE_DATA"])
def test_finds_the_word_in_each_style_of_name(name: str) -> None:
    assert misnamed(f"{name} = opposite(site_metrics, Composite)  # a site") == {name}
