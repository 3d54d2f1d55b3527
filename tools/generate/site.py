"""Builds the documentation site in `build/site/` with Zensical. `bin/docs` also installs what this needs.

The site has the layout of the repository, so a relative link means the same in both. It contains `README.md`, all of
`docs/`, and each file that one of its pages links to; a source file becomes a page. The tables of `docs/README.md` are
the navigation. A broken link or anchor, or a page that is not in the navigation, fails the build.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from commands.command import Command
from protocol.errors import NodeError

ROOT: Final = Path(__file__).parents[2]
SETTINGS: Final = Path(__file__).with_name("site.yml")
INDEX: Final = Path("docs/README.md")
PICTURES: Final = (".png", ".svg")
LANGUAGES: Final = {".service": "ini", "": "dockerfile"}
"""By suffix, where Pygments has another name."""
FENCE: Final = re.compile(r"^```(\w*) ?(.*)\n((?s:.*?))^```", re.MULTILINE)
LINK: Final = re.compile(r"(?<=\]\()[^\s)#:]+(?=[#)])")
ROW: Final = re.compile(r"^\| \[(.+?)\]\((.+?)\)", re.MULTILINE)
NOISE: Final = re.compile(r"\x1b\[[\d;]*m|Traceback .*Aborted because --strict flag is set", re.DOTALL)
"""Zensical prints colours also to a pipe, and a traceback after it has reported broken links."""
NOT_SEARCHED: Final = "---\nsearch:\n  exclude: true\n---\n"
"""Front matter of pages that would come before the one that says what to do. The list of decisions has their titles."""

app = Command("docs", __doc__)


class Pages:
    """Copies pages from a repository to a directory, with all that they link to. Paths are relative to both."""

    def __init__(self, root: Path, target: Path) -> None:
        self._root = root
        self._target = target

    def add(self, path: Path) -> None:
        source = self._root / path
        copy = self._target / in_site(str(path))
        if copy.exists():
            return
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, copy)
        if path.suffix == ".md":
            is_background = path.match("decisions/0*.md") or path.name == "CHANGELOG.md"
            copy.write_text((NOT_SEARCHED if is_background else "") + self._converted(path, source.read_text()))
        elif path.suffix not in PICTURES:
            language = LANGUAGES.get(path.suffix, path.suffix[1:])
            copy.write_text(f"# `{path}`\n\n````{language}\n{source.read_text()}````\n")

    def _converted(self, page: Path, text: str) -> str:
        def follow(link: re.Match[str]) -> str:
            path = Path(os.path.normpath(page.parent / link[0]))
            if path.is_absolute() or path.parts[0] == ".." or not (self._root / path).is_file():
                raise NodeError(f"{page}: the link to {link[0]} leads to no file of the repository")
            self.add(path)
            return in_site(link[0])

        converted, end = "", 0
        for fence in FENCE.finditer(text):
            language, name, code = fence.groups()
            title = f' title="{"terminal " if language == "console" else ""}{name}"' if name else ""
            converted += LINK.sub(follow, text[end : fence.start()]) + f"```{language}{title}\n{code}```"
            end = fence.end()
        return converted + LINK.sub(follow, text[end:])


def in_site(path: str) -> str:
    """Return the name of a file's page."""
    return path if path.endswith((".md", *PICTURES)) else f"{path}.md"


def navigation(root: Path) -> list[Any]:
    """Return one section for each heading of the index. The `README.md` of a folder in `docs/` stands for all of it.

    Raises:
        NodeError: a page of `docs/` is missing in it.
    """
    sections: list[Any] = [{"Home": ["README.md", {"All pages": str(INDEX)}]}]
    missing = {path.relative_to(root) for path in (root / INDEX.parent).rglob("*.md")} - {INDEX}
    for section in (root / INDEX).read_text().split("\n## ")[1:]:
        entries: list[Any] = []
        for title, link in ROW.findall(section):
            page = Path(os.path.normpath(INDEX.parent / link))
            is_folder = page.name == "README.md" and page.is_relative_to(INDEX.parent)
            others = sorted(path for path in missing - {page} if is_folder and path.parent == page.parent)
            entries.append({title: list(map(str, [page, *others])) if others else str(page)})
            missing -= {page, *others}
        sections.append({section.partition("\n")[0]: entries})
    if missing:
        raise NodeError(f"{min(missing)} is not in the navigation: add a row to a table of {INDEX}")
    return sections


def build(root: Path, into: Path) -> None:
    """Build the site of the repository `root`, and replace the directory `into` with it.

    Raises:
        NodeError: a link or an anchor is broken, or a page is not in the navigation.
    """
    with tempfile.TemporaryDirectory() as directory:
        project = Path(directory)
        pages = Pages(root, project / "pages")
        for path in (root / "README.md", *sorted((root / INDEX.parent).rglob("*.md"))):
            pages.add(path.relative_to(root))
        shutil.copy(SETTINGS.with_suffix(".css"), project / "pages")
        for package in (ROOT / "actd", ROOT / "actd_server"):
            (project / package.name).symlink_to(package)
        (project / "mkdocs.yml").write_text(f"{SETTINGS.read_text()}\nnav: {json.dumps(navigation(root))}\n")
        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        done = subprocess.run(command, cwd=project, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        if done.returncode:
            raise NodeError(f"the site is not built:\n{NOISE.sub('', done.stdout).strip()}")
        shutil.rmtree(into, ignore_errors=True)
        shutil.copytree(project / "site", into)


@app.command()
def site(
    serve: Annotated[bool, typer.Option("--serve", help="then serve it on port 8000 until Ctrl-C")] = False,
) -> None:
    """Build the site. It can be read from its files, but the search needs a web server."""
    into = ROOT / "build" / "site"
    build(ROOT, into)
    typer.echo((into / "index.html").as_uri())
    if serve:
        os.execv(sys.executable, [sys.executable, "-m", "http.server", "--bind=127.0.0.1", f"--directory={into}"])  # noqa: S606


if __name__ == "__main__":
    app()
