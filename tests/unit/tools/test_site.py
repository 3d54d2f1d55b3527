"""The documentation site is built, and what is broken fails its build."""

import json
import re
from pathlib import Path

import pytest
from clusters import ROOT
from markdown_it import MarkdownIt

from protocol.errors import NodeError
from tools.generate.site import build

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    build(ROOT, directory)
    return directory


def article(page: Path) -> str:
    return page.read_text().partition("<article")[2].partition("</article>")[0]


def test_site_has_tabs_by_reader_and_pages_for_linked_sources(site: Path) -> None:
    tabs = re.findall(r'class="md-tabs__link"[^>]*>\s*([^<]*?)\s*</a>', (site / "index.html").read_text())
    assert tabs == ["Home", "Learn", "Build an application", "Operate", "Look inside"]
    assert 'href="../../deploy/actd.service.html"' in article(site / "docs" / "workshop" / "04-installing.html")
    assert "ExecStart" in article(site / "deploy" / "actd.service.html")


def test_search_has_the_list_of_decisions_but_not_their_texts(site: Path) -> None:
    pages = {item["location"].partition("#")[0] for item in json.loads((site / "search.json").read_text())["items"]}
    assert "docs/production.html" in pages
    assert {page for page in pages if "decisions" in page or "CHANGELOG" in page} == {"docs/decisions/index.html"}


def test_reference_has_signatures_and_docstrings_of_the_client(site: Path) -> None:
    reference = article(site / "docs" / "reference" / "client.html")
    for method, parameter in (
        ("Client.put", "prev_kv"),
        ("AsyncClient.get", "serializable"),
        ("Client.cache", "prefix"),
    ):
        section = reference.partition(f'id="actd.{method}"')[2].partition('<div class="doc doc-object')[0]
        assert parameter in section, method
        assert "<p>" in section, method
    assert 'id="actd_server.testing.Node.cut_off"' in article(site / "docs" / "reference" / "testing.html")


def test_pages_have_the_lists_tables_and_code_that_github_shows(site: Path) -> None:
    """The site's Markdown needs a blank line before a list, and four spaces for what belongs to one of its items."""
    github = MarkdownIt().enable("table")
    different = []
    for page in (ROOT / "docs").rglob("*.md"):
        if "\n::: " not in page.read_text():
            built = site / page.relative_to(ROOT).with_name("index" if page.stem == "README" else page.stem)
            expected, shown = github.render(page.read_text()), article(built.with_suffix(".html"))
            shown = re.sub("<!--.*?-->", "", shown, flags=re.DOTALL)
            tags = [tag for tag in ("<li>", "<ul>", "<ol", "<tr>", "<pre>") if expected.count(tag) != shown.count(tag)]
            different += [f"{page.relative_to(ROOT)}: {tags}"] if tags else []
    assert not different, "\n".join(different)


@pytest.mark.parametrize(
    ("index", "reason"),
    [
        ("| [A](a.md) | [b](b.md) |", "docs/README.md: the link to b.md leads to no file"),
        ("| [A](a.md) | [code](../missing.py) |", "the link to ../missing.py leads to no file"),
        ("| [A](a.md) | [part](a.md#part) [other](a.md#other) |", "(?s)anchor does not exist.*#other.*1 issue"),
        ("[A](a.md)", "docs/a.md is not in the navigation"),
    ],
)
def test_broken_link_or_anchor_or_forgotten_page_fails_the_build(tmp_path: Path, index: str, reason: str) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "README.md").write_text("# Home\n")
    (tmp_path / "docs" / "a.md").write_text("# A\n\n## Part\n")
    (tmp_path / "docs" / "README.md").write_text(f"# Index\n\n## Learn\n\n{index}\n")
    with pytest.raises(NodeError, match=reason):
        build(tmp_path, tmp_path / "site")
    assert not (tmp_path / "site").exists()
