"""All pages of the documentation: their examples, commands, links, length and navigation."""

import re
import shutil
import subprocess
from pathlib import Path, PurePosixPath

import pytest
from docs.site import examples, pages
from docs.site.reference import GENERATED
from support.command_lines import commands_in, unknown_options
from support.document_text import read_page
from support.links import broken_links

PAGES = [path.relative_to(pages.ROOT).as_posix() for path in examples.all_pages()]
DOCUMENTATION = [page for page in PAGES if page.startswith("docs/")]
NAVIGATION = re.findall(r'"([\w./-]+\.md)"', read_page("docs/site/zensical.toml"))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory with the collected pages."""
    directory = tmp_path_factory.mktemp("site")
    pages.main(directory)
    return directory / "pages"


def address_of(page: str) -> str:
    return str(pages.address(PurePosixPath(page)))


def test_documentation_stays_within_its_budget() -> None:
    texts = [read_page(page) for page in DOCUMENTATION]
    word_counts = [len(text.split()) for text in texts if not text.startswith(GENERATED)]
    readme_word_count = len(read_page("README.md").split())

    assert readme_word_count <= 900
    assert len(word_counts) <= 30
    assert sum(word_counts) <= 45_000


@pytest.mark.parametrize("page", PAGES)
def test_shows_the_current_examples(page: str) -> None:
    text = read_page(page)

    assert text == examples.with_current_examples(text), "run make reference"


def test_an_outdated_example_is_replaced() -> None:
    page = "<!-- example: LICENSE -->\n```text\n{}```\n\n```sh\nls\n```\n"

    current = examples.with_current_examples(page.format("outdated\n"))

    assert current == page.format(read_page("LICENSE"))


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("<!-- example: LICENSE -->\n\n```text\n```\n", id="blank line"),
        pytest.param("<!--example LICENSE-->\n```text\n```\n", id="no colon"),
        pytest.param("<!-- exmaple: examples/a.py -->\n```text\n```\n", id="misspelled"),
        pytest.param("  <!-- example: LICENSE -->\n  ```text\n  ```\n", id="indented"),
        pytest.param("<!-- example: LICENSE -->\n```text\nprose\n```sh\n```\n", id="unclosed"),
        pytest.param("<!-- example: missing.py -->\n```text\n```\n", id="missing file"),
        pytest.param('```text\n--8<-- "LICENSE"\n```\n', id="include line"),
    ],
)
def test_a_marker_that_shows_no_file_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"has no effect|does not exist"):
        examples.with_current_examples(text)


@pytest.mark.skipif(not (pages.ROOT / ".git").exists(), reason="needs a Git clone")
@pytest.mark.skipif(not shutil.which("git"), reason="needs Git")
def test_links_and_mentions_of_pages_lead_somewhere() -> None:
    # The tracked text files that contain a link, or the name of a page.
    command = ["git", "grep", "-I", "--name-only", "-E", r"\]\(|src=|\.md"]
    files = subprocess.check_output(command, cwd=pages.ROOT, text=True).splitlines()

    broken = [(file, target) for file in files for target in broken_links(pages.ROOT, file)]

    assert "README.md" in files
    assert not broken


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[`a`](#the-step-table) [b](page.md#the-step-table-1) [c](https://example.org)", []),
        ("`[a](code)`\n```\n[b](code)\n```", []),
        ("[`a`](gone.md)", ["gone.md"]),
        ('<img src="gone.png">', ["gone.png"]),
        ("[a](#the-step-table-2)", ["page.md#the-step-table-2"]),
        ("```sh\n# comment\n```\n[a](#comment)", ["page.md#comment"]),
        ("See docs/README.md#reference.", ["docs/README.md#reference"]),
    ],
)
def test_notices_broken_links(text: str, expected: list[str], tmp_path: Path) -> None:
    headings = "## The `[step]` table\n" * 2
    (tmp_path / "page.md").write_text(headings + text)

    assert broken_links(tmp_path, "page.md") == expected


@pytest.mark.parametrize("page", PAGES)
def test_has_only_options_that_exist(page: str) -> None:
    text = read_page(page)
    blocks = re.findall(r"^ *```(?:ba)?sh\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL)
    prose = re.sub(r"^ *```.*?^ *```", "", text, flags=re.MULTILINE | re.DOTALL)
    inline = [span for span in re.findall(r"`([^`]+)`", prose) if re.search("comlad.* ", span)]

    for command in (words for script in [*blocks, *inline] for words in commands_in(script)):
        assert not unknown_options(command), command


def test_are_collected_with_all_files_to_which_they_link(site: Path) -> None:
    schedulers = (site / "guides/schedulers.md").read_text("utf-8")

    assert "](quickstart.md" in (site / "index.md").read_text("utf-8")
    assert "](../files/deploy/systemd.md)" in schedulers
    assert "[Service]" in (site / "files/deploy/systemd/comlad-server.service.md").read_text()
    assert not list(site.rglob("*.csv.md"))


def test_study_reports_are_collected_with_their_pictures_and_data(site: Path) -> None:
    study = site / "files/studies/non-iid"

    assert "](figure.png)" in (study / "index.md").read_text("utf-8")
    assert (study / "figure.png").is_file()
    assert (study / "results.csv").is_file()


def test_a_link_to_a_missing_file_is_refused() -> None:
    source = PurePosixPath("docs/README.md")

    with pytest.raises(SystemExit, match=r"README\.md: links to \.\./nothing\.md, which does not"):
        pages.with_site_links("[x](../nothing.md)", source)


def test_code_blocks_and_other_sites_keep_their_links() -> None:
    source = PurePosixPath("docs/results.md")
    text = "```sh\n[a](b)\n```\n[x](https://example.org/a) [y](#here) [z](results.md#there)\n"

    assert pages.with_site_links(text, source) == (text, {source})


def test_page_of_a_directory_lists_neither_keys_nor_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "ROOT", tmp_path)
    for name in (".env", "key.pem", "own/experiment.toml", "own/out/summary.json", "runs/a.json"):
        (tmp_path / "cluster" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "cluster" / name).touch()

    page = pages.page_of(PurePosixPath("cluster"))

    assert re.findall(r"- \[(.+)\]", page) == [".env", "own/experiment.toml"]


def test_links_from_the_readme_and_the_navigation_lead_to_every_page(site: Path) -> None:
    collected = {path.relative_to(site).as_posix() for path in site.rglob("*.md")}

    assert len(set(NAVIGATION)) == len(NAVIGATION)
    assert set(NAVIGATION) <= collected
    assert {address_of(page) for page in DOCUMENTATION} <= set(NAVIGATION)
    assert {address_of(page) for page in PAGES} <= collected


def test_the_index_lists_the_pages_of_the_navigation_in_the_same_order() -> None:
    links = re.findall(r"\]\((.+?)\)", read_page("docs/README.md"))

    # The pages of the plugin interfaces exist only on the site.
    unlisted = ("index.md", "contents.md", "reference/comlad.")
    expected = [page for page in NAVIGATION if not page.startswith(unlisted)]

    assert [address_of(f"docs/{link}") for link in links] == expected
