"""Runs commands with typical mistakes, and prints those that end with a traceback or an unexpected error.

`python mistakes.py DIRECTORY all|typical`; the typical ones leave out options, and the commands for developers.

Each run is a fork of this process, because the imports take much longer than a refusal. A run ends as soon as the
command has accepted its arguments and begins its work: when it starts a process, changes a file outside of its
directory, or has computed or served for `WORK_S`.
"""

import contextlib
import gc
import importlib
import inspect
import os
import re
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, get_args

import typer

from commands import main as actd
from commands.command import UNEXPECTED, Command
from config.flags.table import FLAGS

ROOT = Path(__file__).parents[3]
WORK_S = 0.5
WAIT_S = 10
FILES = ("missing", "empty", "bytes", "text", "cut", "snapshot", "cluster.toml", "folder", "data/n1", "text/below")
"""What `test_commands.py` puts into the directory, and two paths that do not exist."""
WORDS = ("", "no such/thing", "http://[", "http://a:b", "1..x")
NUMBERS = ("0", "-1", "9" * 30)
REQUIRED = {"snapshot": "snapshot", "cluster_file": "cluster.toml", "cluster": "cluster.toml", "data_dir": "data/n1",
            "directory": "data/n1", "directories": "etcd", "target": "new", "source": "http://127.0.0.1:1",
            "to": "http://127.0.0.1:1", "address": "127.0.0.1:1", "endpoint": "127.0.0.1:1"}  # fmt: skip
"""Valid values, so that a command gets as far as the mistake."""
NODE = ("--listen-client-urls=https://127.0.0.1:0", "--advertise-client-urls=https://127.0.0.1:1",
        "--listen-peer-urls=unix://peer", "--cert-file=server.pem", "--key-file=server-key.pem",
        "--trusted-ca-file=ca.pem")  # fmt: skip
Run = tuple[str, Callable[[list[str]], object], list[str]]


def commands() -> dict[str, Command]:
    found = {}
    for path in sorted([*(ROOT / "commands").rglob("*.py"), *(ROOT / "tools").rglob("*.py")]):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        if module != "tools.actd" and re.search(r"^if __name__ ==", path.read_text(), re.MULTILINE):
            found[module] = getattr(importlib.import_module(module), "app", None)
            assert isinstance(found[module], Command), f"{module} needs `app = Command(...)`"
    return found


def mistakes(command: Any, words: list[str], *, with_options: bool) -> Iterator[list[str]]:
    """Yield command lines that give each parameter each doubtful value of its type, also together with all switches."""
    for name, inner in getattr(command, "commands", {}).items():
        yield from mistakes(inner, [*words, name], with_options=with_options)
    parameters = inspect.signature(command.callback).parameters if command.callback else {}
    hints = {name: (get_args(each.annotation) or [each.annotation])[0] for name, each in parameters.items()}
    switches = [each.opts[0] for each in command.params if hints[each.name] is bool]
    valued = [each for each in command.params if hints[each.name] is not bool and not each.hidden]
    for wrong in valued if with_options else [each for each in valued if each.required]:
        kind = str(hints[wrong.name])
        for value in FILES if "Path" in kind else NUMBERS if re.search(r"\b(int|float)\b", kind) else WORDS:
            line = []
            for each in valued:
                if each is wrong or each.required:
                    given = value if each is wrong else REQUIRED.get(each.name, "1")
                    line.append(f"{each.opts[0]}={given}" if each.opts[0].startswith("-") else given)
            yield [*words, *line]
            if switches and wrong.required:
                yield [*words, *switches, *line]


def runs(*, everything: bool) -> Iterator[Run]:
    """Yield the name, the function and the arguments of each run."""
    for module, app in commands().items():
        command = typer.main.get_command(app)
        lines = [["--help"], ["--no-such-option"]]
        if everything or module in actd.COMMANDS.values():
            lines += [[], *mistakes(command, [], with_options=everything)]
        yield from ((module, partial(command.main, prog_name=module), line) for line in lines)
    yield "actd", actd.main, ["no-such-command"]
    for flag in FLAGS if everything else ("config-file", "data-dir"):
        for file in FILES if flag.endswith(("-file", "-dir", "-outputs")) else ():
            yield "actd", actd.main, [*NODE, f"--{flag}={file}"]


def end_when_work_begins(directory: Path) -> None:
    """Let this process end before it can harm anything."""

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        writes = event in ("os.remove", "os.rename", "os.mkdir", "shutil.rmtree")
        writes = writes or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR))
        path = arguments[0] if writes and not isinstance(arguments[0], int) else directory
        is_outside = not Path(os.fsdecode(path)).resolve().is_relative_to(directory)
        if is_outside or event in ("subprocess.Popen", "os.fork", "os.exec", "os.posix_spawn"):
            os._exit(0)
        if event == "socket.bind":
            signal.setitimer(signal.ITIMER_REAL, WORK_S)

    sys.dont_write_bytecode = True
    sys.addaudithook(on_event)
    signal.setitimer(signal.ITIMER_PROF, WORK_S)
    signal.setitimer(signal.ITIMER_REAL, WAIT_S)


def output_of(function: Callable[[list[str]], object], arguments: list[str], files: Path) -> str:
    """Return what a run in a copy of `files` writes to stderr."""
    directory = Path(shutil.copytree(files, files.with_name("run")))
    with (directory / "stderr").open("w+") as errors:
        gc.freeze()  # otherwise the child's collector copies every page
        if not (child := os.fork()):
            try:
                os.chdir(directory)
                tempfile.tempdir = str(directory)
                for descriptor in (0, 1):
                    os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
                os.dup2(errors.fileno(), 2)
                end_when_work_begins(directory)
                with contextlib.suppress(SystemExit):
                    function(arguments)
            except BaseException:  # noqa: BLE001 - what Python would print
                traceback.print_exc()
            os._exit(0)
        os.waitpid(child, 0)
    output = (directory / "stderr").read_text(errors="replace")
    shutil.rmtree(directory)
    return output


if __name__ == "__main__":
    importlib.import_module("typer.rich_utils")  # otherwise each run imports it
    count = 0
    for count, (name, function, arguments) in enumerate(runs(everything=sys.argv[2] == "all"), 1):  # noqa: B007
        output = output_of(function, arguments, Path(sys.argv[1]))
        if "Traceback" in output or f": {UNEXPECTED} " in output:
            print(name, arguments, output[-300:], flush=True)
    print(f"{count} runs")
