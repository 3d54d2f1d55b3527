"""The documentation agrees with the code."""

import functools
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

from actors.gateway.services.table import METHODS_BY_NUMBER
from config.cluster import ClusterConfig
from protocol import codec
from protocol.errors import WIRE_ERRORS
from protocol.message import REGISTRY
from protocol.messages.client import ClientHello
from protocol.types import ClusterId
from tools.generate import docs

ROOT = Path(__file__).parent.parent
DOCS = ROOT / "docs"
PROTOCOL = (DOCS / "protocol.md").read_text()
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "examples" / "README.md", *sorted(DOCS.rglob("*.md"))]
ELSEWHERE = {
    "actd/_protocol",
    "actd_server/",
    "actd_server/_launcher",
    "dist/",
    "fuzz-found/",
    "keys/",
    "keys/clients",
    "localhost/actd",
    "logs/",
    "manifests/",
    "shop/",
    "snapshots/",
    "build/compiled/FINGERPRINT",
    "name/lease-in-hex",
}
"""Paths in pages that are not in the repository: programs create them, or they are keys in a store."""


@functools.cache
def sources() -> dict[Path, str]:
    """Return our text files except pages, by path relative to the root."""
    return {
        path.relative_to(ROOT): path.read_text(errors="replace")
        for folder in (
            *{package.parent for package in ROOT.glob("*/__init__.py")},
            ROOT / "tests",
            ROOT / "deploy",
            ROOT / "examples",
        )
        for path in folder.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }


def code_in(page: Path) -> Iterator[str]:
    """Yield what a page has in backticks, without its blocks of code."""
    yield from re.findall(r"`([^`\n]+)`", re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL))


def test_hexdump_in_protocol_page_equals_the_codecs_output() -> None:
    dump = re.search(r"(?:^    (?:[0-9a-f]{2} ?)+\n)+", PROTOCOL, re.MULTILINE)
    assert dump is not None
    hello = ClientHello(protocol_version=2, client="me", cluster=ClusterId(0))
    assert bytes.fromhex(dump[0]) == codec.encode(hello)


def test_every_error_code_is_documented() -> None:
    """The table contains each code with its name, gRPC code, text and flags."""
    for code, error in WIRE_ERRORS.items():
        flags = ", ".join(
            name for name, holds in (("retryable", error.retryable), ("unknown", error.outcome_unknown)) if holds
        )
        row = f"| {int(code)} | {code.name} | {error.grpc_code.name} | `{error.text}` | {flags} |"
        assert row in PROTOCOL, row


def test_every_method_number_is_documented() -> None:
    for number, method in METHODS_BY_NUMBER.items():
        assert re.search(rf"^\| {number} \|", PROTOCOL, re.MULTILINE), method.name


def test_links_between_pages_point_to_existing_files() -> None:
    """Links to other sites are not checked."""
    broken = [
        f"{page.name}: {target}"
        for page in PAGES
        for target in re.findall(r"\]\(([^)#:]+)\)", page.read_text())
        if not (page.parent / target).exists()
    ]
    assert not broken, "\n".join(broken)


def test_every_page_is_in_the_index() -> None:
    """`docs/README.md` links to each page, to the list of decisions and to the workshop, which lists its chapters."""
    index = (DOCS / "README.md").read_text()
    pages = [page.relative_to(DOCS) for page in PAGES if page.parent in (DOCS, DOCS / "reference")]
    missing = [
        str(page)
        for page in (*pages, "decisions/README.md", "workshop/README.md")
        if f"]({page})" not in index and page != Path("README.md")
    ]
    chapters = (DOCS / "workshop" / "README.md").read_text()
    missing += [page.name for page in DOCS.glob("workshop/[01]*.md") if f"]({page.name})" not in chapters]
    assert not missing


def test_generated_pages_are_current() -> None:
    """These are docs/reference/, the list of decisions, and the list of folders in CONTRIBUTING.md."""
    assert docs.stale() == [], "run: python -m tools.generate.docs"


def test_every_folder_is_in_the_list_of_folders() -> None:
    """The list has the folders that are packages, and `OTHER_FOLDERS`; docs/testing.md lists those of the tests."""
    folders = {path.parent for path in sources() if path.suffix == ".py" and path.parts[0] not in ("tests", "examples")}
    assert [folder for folder in folders if folder / "__init__.py" not in sources()] == []
    assert [name for name in docs.OTHER_FOLDERS if not (ROOT / name).is_dir()] == []
    described = set(re.findall(r"^\| `(tests/\w+)/` \|", (DOCS / "testing.md").read_text(), re.MULTILINE))
    assert described == {"/".join(path.parts[:2]) for path in sources() if path.parts[0] == "tests" and path.parts[2:]}


def test_every_message_is_documented() -> None:
    page = docs.messages_page()
    for kind, cls in REGISTRY.items():
        if cls.__module__.startswith("protocol."):
            assert f"\n### {kind}\n" in page, kind
            assert docs.prose(cls) != docs.prose(cls.__base__), f"{kind} has no docstring of its own"


def test_every_configuration_key_has_a_description() -> None:
    text = (ROOT / "cluster.toml").read_text()
    # The backup has no useful default, so its section is a comment.
    backup = text[text.index("# [backup]") :].partition("\n\n")[0]
    shipped = tomllib.loads(text + re.sub("(?m)^# ", "", backup))
    for section, field in ClusterConfig.model_fields.items():
        assert section in shipped, section
        model = docs.section_of(field)
        if model is None:
            assert field.description, section
            continue
        table = shipped[section][0] if isinstance(shipped[section], list) else shipped[section]
        for name, key in model.model_fields.items():
            inner = docs.section_of(key)
            if inner is not None:
                # Certificates and keys have no useful default to spell out: docs/security.md shows them.
                assert all(one.description for one in inner.model_fields.values()), f"{section}.{name}"
                continue
            assert key.description, f"{section}.{name}"
            assert name in table or name == "data_dir", f"cluster.toml lacks {section}.{name}"


def test_commands_in_pages_exist() -> None:
    """This applies to every `python -m tools.X` with its options, and to `bin/X`."""
    commands = set(docs.command_modules())
    for page in PAGES:
        text = page.read_text()
        for name in re.findall(r"python -m tools\.(\w+)", text):
            assert name in (*commands, "generate", "X"), f"{page.name}: tools.{name}"
        for name, arguments in re.findall(r"python -m tools\.(\w+)( [^`\n|]*)", text):
            code = "".join(text for path, text in sources().items() if re.search(f"(tools|commands)/{name}", str(path)))
            for option in re.findall(r"--([a-z][\w-]+)", arguments):
                assert re.search(rf"--{option}\b|\b{option.replace('-', '_')}:", code), f"{page.name}: --{option}"
        for name in re.findall(r"(?<![\w/.])bin/(\w+)", text):
            assert (ROOT / "bin" / name).exists(), f"{page.name}: bin/{name}"


def test_files_in_pages_exist() -> None:
    """A path starts at the root, at the page, or at a folder that the page names as `relative to`.

    The second word of a block is a file that the reader writes.
    """
    names = {path.name for path in (*sources(), *ROOT.iterdir(), *PAGES)}
    names |= {name for page in PAGES for name in re.findall(r"^```\w+ (\S+)$", page.read_text(), re.MULTILINE)}
    missing = []
    for page in PAGES:
        base = re.search(r"relative to\s+`([\w/]+)/`", page.read_text())
        places = (ROOT, page.parent, ROOT / base[1] if base else ROOT)
        for code in code_in(page):
            paths = set(re.findall(r"(?<![\w/.<~:-])(?:[a-z][\w-]*/)+[\w.*-]*", code)) - ELSEWHERE
            missing += [f"{page.name}: {path}" for path in paths if not any(any(place.glob(path)) for place in places)]
            files = re.findall(r"(?<![\w/*-])[\w-]+\.(?:py|md|toml|txt)\b", code)
            missing += [f"{page.name}: {name}" for name in files if name not in names]
    assert not missing, "\n".join(missing)


def test_tests_and_functions_in_pages_exist() -> None:
    """Names with an underscore are checked, and after `file:` whether that file has the function.

    Decisions also name functions of the kernel and of rejected alternatives.
    """
    words = {word for text in sources().values() for word in re.findall(r"\w+", text)}
    words |= {path.stem for path in sources()} | set(re.findall(r"\w+", (ROOT / "cluster.toml").read_text()))
    tests = {name for text in sources().values() for name in re.findall(r"def (test_\w+)", text)}
    tests |= {path.stem for path in sources() if path.parts[0] == "tests"}
    missing = []
    for page in PAGES:
        for code in code_in(page):
            place = re.fullmatch(r"([\w/]+\.py): (\w+)", code)
            if place and f"def {place[2]}(" not in sources()[Path(place[1])]:
                missing.append(f"{page.name}: {code}")
            for name in re.findall(r"\w*[a-z]_\w+", code):
                known = tests if name.startswith("test_") else words
                if name not in known and "decisions" not in page.parts:
                    missing.append(f"{page.name}: {name}")
    assert not missing, "\n".join(missing)


def test_cited_rules_of_etcd_exist() -> None:
    page = (DOCS / "reference" / "etcd-semantics.md").read_text()
    rules = {int(number) for number in re.findall(r"^(\d+)\. ", page, re.MULTILINE)}
    assert rules == set(range(1, max(rules) + 1))
    texts = {**sources(), **{page: page.read_text() for page in PAGES}}
    cited = {
        (path, int(number))
        for path, text in texts.items()
        for rest in re.findall(r"etcd-semantics(?:\.md)?, rules? ([\d, and\s#to]*\d)", text)
        for number in re.findall(r"\d+", rest)
    }
    assert {number for _, number in cited} <= rules
    assert len(cited) > 10
