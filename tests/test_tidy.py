"""Rules of style: names, sizes, banned calls, docstrings, and tests that can fail. Each test lists all violations."""

import ast
import inspect
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import actd.recipes

ROOT = Path(__file__).parent.parent
PACKAGES = sorted(path.parent.name for path in ROOT.glob("*/__init__.py"))
Function = ast.FunctionDef | ast.AsyncFunctionDef
FUNCTION_LINES_MAX = 70
MODULE_LINES_MAX = 1000
BANNED = {
    r"\bpickle\b": "msgpack through protocol.codec",
    r"\b(TODO|FIXME|XXX|HACK)\b": "an issue, or a complete implementation",
    r"NotImplementedError": "a complete implementation, or a Protocol",
    r"except:\s*$": "a specific exception",
}


@cache
def modules() -> list[Path]:
    """Return our own modules without generated code."""
    return [
        path
        for package in PACKAGES
        for path in sorted((ROOT / package).rglob("*.py"))
        if not path.name.endswith("_pb2.py")
    ]


@cache
def suites() -> list[Path]:
    return sorted((ROOT / "tests").rglob("test_*.py"))


@cache
def syntax_tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


def functions(path: Path) -> Iterator[Function]:
    """Yield all functions of a module, also nested ones and methods."""
    return (node for node in ast.walk(syntax_tree(path)) if isinstance(node, Function))


def each_test() -> Iterator[tuple[Path, Function]]:
    return ((path, node) for path in suites() for node in functions(path) if node.name.startswith("test_"))


def place(path: Path, line: int) -> str:
    return f"{path.relative_to(ROOT)}:{line}"


def is_well_named(path: Path) -> bool:
    """Return whether a file's name has no `and`, and does not add its folder's name, singular or plural, to another."""
    name, folder = (
        {word.removesuffix("s") for word in text.split("_") if word not in ("", "test")}
        for text in (path.stem, path.parent.name)
    )
    return "and" not in name and not folder < name


def test_files_are_named_after_one_thing_without_their_folder() -> None:
    assert not any(is_well_named(Path(path)) for path in ("wal/writer_and_repair.py", "runs/run_report.py"))
    assert all(is_well_named(Path(path)) for path in ("wal/writer.py", "engine/engine.py", "raft/read_index.py"))
    wrong = [place(path, 1) for path in (*modules(), *suites()) if not is_well_named(path)]
    assert not wrong, "rename these:\n" + "\n".join(wrong)


def test_modules_and_functions_stay_small() -> None:
    long = [place(path, 1) for path in modules() if path.read_text().count("\n") > MODULE_LINES_MAX]
    long += [
        f"{place(path, node.lineno)}: {node.name}"
        for path in modules()
        for node in functions(path)
        if node.end_lineno is not None and node.end_lineno - node.lineno + 1 > FUNCTION_LINES_MAX
    ]
    assert not long, "split these:\n" + "\n".join(long)


def test_banned_patterns_are_not_used() -> None:
    found = [
        f"{place(path, number)}: use {better}: {line.strip()}"
        for path in (*modules(), *suites())
        if path != Path(__file__)
        for number, line in enumerate(path.read_text().splitlines(), 1)
        for pattern, better in BANNED.items()
        if re.search(pattern, line)
    ]
    assert not found, "\n".join(found)


def test_one_module_syncs_files() -> None:
    """Besides `Disk`, which the simulator replaces."""
    names = [str(path.relative_to(ROOT)) for path in modules() if re.search(r"\bos\.f(data)?sync", path.read_text())]
    assert [name for name in names if not name.startswith(("testing/", "tools/"))] == ["protocol/files.py"]


def test_shipped_code_takes_no_error_for_absence() -> None:
    """Pathlib does. Only where a file that is overlooked loses no data may `glob` be used."""
    may_glob = ("actd/ctl/lock", "backup/bucket", "commands/node", "commands/pki/", "commands/takeover/process")
    found = [
        f"{place(path, number)}: {line.strip()}"
        for path in modules()
        if not (name := str(path.relative_to(ROOT))).startswith(("testing/", "tools/"))
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if re.search(r"(?<!\bentry)\.(exists|is_dir|is_file|is_symlink)\(\)|[ (]Path\.(exists|is_)", line)
        or (re.search(r"\.r?glob\(", line) and not name.startswith(may_glob))
    ]
    assert not found, "use protocol.files:\n" + "\n".join(found)


def test_only_commands_print() -> None:
    """Nodes and clients write to the log instead."""
    printing = [
        place(path, node.lineno)
        for path in modules()
        if path.relative_to(ROOT).parts[0] not in ("commands", "tools")
        for node in ast.walk(syntax_tree(path))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "print"
    ]
    assert not printing, "log an event with keys:\n" + "\n".join(printing)


def test_tests_do_not_sleep() -> None:
    """A fixed pause is too short or too long: wait for a condition with a timeout."""
    banned = "time." + "sleep("
    sleeping = [place(path, 1) for path in suites() if banned in path.read_text()]
    assert not sleeping, "wait for a condition with a deadline:\n" + "\n".join(sleeping)


def test_tests_assert_no_durations() -> None:
    """Durations depend on the machine's load: count operations or compare their order."""
    timed = [
        f"{place(path, 1)}: {found}"
        for path in suites()
        for found in re.findall(r"assert .*(?:monotonic|perf_counter|[_ .]time)\(\) - \w+ <=? .*", path.read_text())
    ]
    assert not timed, "\n".join(timed)


def returns(node: ast.AST) -> Iterator[ast.Return]:
    """Yield the `return` statements of a function, without those of nested functions and exception handlers."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Return):
            yield child
        elif isinstance(child, ast.stmt | ast.match_case) and not isinstance(child, Function):
            yield from returns(child)


def test_tests_do_not_return_before_their_end() -> None:
    """A test that returns early passes without its assertions: select its parameters, or use `assume`.

    It may return after an expected exception.
    """
    returning = [f"{place(path, found.lineno)}: {test.name}" for path, test in each_test() for found in returns(test)]
    assert not returning, "\n".join(returning)


def test_tests_do_not_assert_that_they_have_a_fixture() -> None:
    """Such an assertion cannot fail: use `pytest.mark.usefixtures` for a fixture whose value is not needed."""
    asserting = [
        f"{place(path, node.lineno)}: {test.name}"
        for path, test in each_test()
        for node in ast.walk(test)
        if isinstance(node, ast.Assert)
        and isinstance(node.test, ast.Name)
        and node.test.id in {argument.arg for argument in test.args.args}
    ]
    assert not asserting, "\n".join(asserting)


def test_modules_and_classes_have_docstrings() -> None:
    undocumented = [place(path, 1) for path in modules() if not ast.get_docstring(syntax_tree(path))]
    undocumented += [
        f"{place(path, node.lineno)}: {node.name}"
        for path in modules()
        for node in syntax_tree(path).body
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_") and not ast.get_docstring(node)
    ]
    assert not undocumented, "\n".join(undocumented)


def test_public_api_of_the_client_has_docstrings() -> None:
    """`help` shows them. Other functions have one only where it says more than their name."""
    exported = {name: getattr(package, name) for package in (actd, actd.recipes) for name in package.__all__}
    methods = {
        f"{owner}.{name}": member
        for owner, cls in exported.items()
        for name, member in inspect.getmembers(cls, lambda each: inspect.isfunction(each) or isinstance(each, property))
        if not name.startswith("_") and getattr(member, "fget", member).__module__.startswith("actd.")
    }
    assert "Client.put" in methods
    undocumented = [name for name, each in (exported | methods).items() if not inspect.getdoc(each)]
    assert not undocumented, "\n".join(undocumented)
