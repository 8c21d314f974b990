"""All pages of the documentation: their commands, links and place in the navigation."""

import re
from pathlib import Path, PurePosixPath

import pytest
from docs.site import pages
from support.command_lines import commands_in, unknown_options

WRITTEN = [
    path.relative_to(pages.ROOT).as_posix()
    for path in [pages.ROOT / "README.md", *(pages.ROOT / "docs").glob("**/*.md")]
]


@pytest.mark.parametrize("page", WRITTEN)
def test_has_only_options_that_exist(page: str) -> None:
    text = (pages.ROOT / page).read_text("utf-8")
    blocks = re.findall(r"^ *```(?:ba)?sh\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL)
    prose = re.sub(r"^ *```.*?^ *```", "", text, flags=re.MULTILINE | re.DOTALL)
    inline = [span for span in re.findall(r"`([^`]+)`", prose) if re.search("comlad.* ", span)]

    for command in (words for script in [*blocks, *inline] for words in commands_in(script)):
        assert not unknown_options(command), command


@pytest.mark.long
def test_are_collected_with_all_files_to_which_they_link(tmp_path: Path) -> None:
    pages.main(tmp_path / "site")

    collected = tmp_path / "site" / "pages"
    start = (collected / "index.md").read_text("utf-8")
    hosts = (collected / "guides/multi-host.md").read_text("utf-8")
    assert "](tutorials/quickstart.md)" in start
    assert "](../files/deploy/systemd.md)" in hosts
    assert "[Service]" in (collected / "files/deploy/systemd/comlad-server.service.md").read_text()
    assert "--replay" in (collected / "reference/commands.md").read_text("utf-8")
    assert (collected / "concepts/overview.svg").is_file()
    assert (collected / "files/lab/studies/non-iid/results.csv").is_file()
    assert not list(collected.rglob("*.csv.md"))


def test_a_link_to_a_missing_file_is_refused() -> None:
    source = PurePosixPath("docs/page.md")

    with pytest.raises(
        SystemExit, match=r"docs/page.md: links to \.\./nothing\.md, which does not"
    ):
        pages.with_site_links("[x](../nothing.md)", source)


def test_code_blocks_and_other_sites_keep_their_links() -> None:
    source = PurePosixPath("docs/results/speed.md")
    text = "```sh\n[a](b)\n```\n[x](https://example.org/a) [y](#here) [z](speed.md#there)\n"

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


def test_links_from_the_readme_and_the_navigation_lead_to_every_page(tmp_path: Path) -> None:
    """Pages in deeper directories are parts of others, which studies write."""
    pages.main(tmp_path)

    collected = {path.relative_to(tmp_path / "pages").as_posix() for path in tmp_path.rglob("*.md")}
    listed = re.findall(r'"([\w./-]+\.md)"', (tmp_path / "zensical.toml").read_text("utf-8"))
    shown = set(listed)
    written = {page.removeprefix("docs/") for page in WRITTEN if page != "README.md"}
    assert len(shown) == len(listed)
    assert shown <= collected
    assert {page for page in written if page.count("/") < 2} <= shown


def test_the_contents_list_the_pages_of_the_navigation_in_the_same_order() -> None:
    contents = (pages.ROOT / "docs/contents.md").read_text("utf-8")
    navigation = (pages.SITE / "zensical.toml").read_text("utf-8")

    # The pages of the library's modules exist only on the site.
    listed = re.findall(r'"(\w+/(?!comlad)[\w/-]+\.md)"', navigation)

    assert re.findall(r"\]\((.+)\)", contents) == listed
