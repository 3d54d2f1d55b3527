"""Does what the reader of the given pages does, and stops at the first output that differs from a page.

    python tests/workshop/run_pages.py docs/workshop/01-introduction.md docs/workshop/07-data.md

The commands run in a copy of this checkout and in namespaces of their own, where the standard ports are free. With
`--here` they run in the working directory and with the network of this machine, which podman needs. With `--write`, an
output that differs is written to the page instead, unless the page shortens it with `...`. `PAGE#Heading` follows
only the section with this `##` heading.
"""

import fcntl
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from workshop_pages import File, ReadersValues, Step, steps_of

ROOT = Path(__file__).parents[2]
LEFT_OUT = {".git", ".python", ".venv", "data", "build", "dist"}
HERE, INSIDE, WRITE = "--here", "--inside", "--write"
END = "\x1e"
"""Each terminal prints it after a command, with the exit status."""
TIMEOUT_S = 120.0
BUILD_TIMEOUT_S = 3000.0
SHOWS_STATE = re.compile(
    r"(?!.*( -d| -X|[;<>]))(sh on \d )?"
    r"(curl|actdctl status|actd (\w+ status|backup list)|etcdctl (--\S+ \S+ )*(endpoint|member list|get))\b"
)
"""Commands that are repeated until their output is that of the page: a node may need a moment to get there."""


class Terminal:
    """A shell that runs one command after the other."""

    def __init__(self, directory: Path, name: str) -> None:
        self._file = Path(tempfile.gettempdir(), f".output-{name or 'main'}")
        self._position = 0
        with self._file.open("wb") as output:
            self._shell = subprocess.Popen(
                ["bash", "--norc"],
                cwd=directory, stdin=subprocess.PIPE, stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip
        self._write("trap : INT; . .venv/bin/activate")

    def _write(self, text: str) -> None:
        assert self._shell.stdin is not None, "the shell has a pipe"
        self._shell.stdin.write(f"{text}\n".encode())
        self._shell.stdin.flush()

    def start(self, command: str) -> None:
        """Start a command. It can read nothing."""
        self._write(f"{{\n{command}\n}} </dev/null; echo {END}$?")

    def interrupt(self) -> None:
        """Do what Ctrl-C does."""
        os.killpg(self._shell.pid, signal.SIGINT)

    @property
    def output(self) -> str:
        """The output that was not skipped yet."""
        return self._file.read_bytes()[self._position :].decode(errors="replace")

    def skip(self, text: str) -> None:
        self._position += len(text.encode())

    def finished_output(self, timeout_s: float = TIMEOUT_S) -> str:
        """Wait until the command ends, and return the rest of its output."""
        if not wait_until(lambda: "\n" in self.output.partition(END)[2], timeout_s):
            return f"{self.output}[it has not ended after {timeout_s:.0f} s]\n"
        output, _, rest = self.output.partition(END)
        self.skip(output + END + rest.partition("\n")[0] + "\n")
        return output if output.endswith("\n") or not output else output + "\n"


def wait_until(condition: Callable[[], object], timeout_s: float = TIMEOUT_S) -> bool:
    """Return whether `condition()` becomes true within `timeout_s`."""
    pause, give_up_at = threading.Event(), time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > give_up_at:
            return False
        pause.wait(0.05)
    return True


class Reader:
    """Follows pages in a directory. Terminals and the programs in them remain from one page to the next."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._terminals: dict[str, Terminal] = {}
        self.values = ReadersValues()

    def follow(self, step: Step | File) -> str | None:
        """Do one step. Return the output if it differs from the page."""
        if isinstance(step, File):
            (self._directory / step.name).write_text(step.content)
            return None
        if step.terminal not in self._terminals:
            self._terminals[step.terminal] = Terminal(self._directory, step.terminal)
        terminal = self._terminals[step.terminal]
        if step.command == "^C":
            terminal.interrupt()
            terminal.finished_output()
            return None
        command = self.values.command(step.command)
        if step.keeps_running:
            if command:
                terminal.start(command)
            return self._await_output(terminal, step.output)
        give_up_at = time.monotonic() + TIMEOUT_S
        while True:
            terminal.start(command)
            output = terminal.finished_output(BUILD_TIMEOUT_S if command.startswith("bin/release") else TIMEOUT_S)
            if "endpoint health" in command:  # it prints the members in the order of their answers
                output = "".join(sorted(output.splitlines(keepends=True)))
            if self.values.matched(step.output, output) is not None:
                return None
            if not step.output or not SHOWS_STATE.match(command) or time.monotonic() > give_up_at:
                return output

    def _await_output(self, terminal: Terminal, expected: str) -> str | None:
        """Wait until a running command has printed what is expected. Return its output if it does not."""
        lengths: list[int] = []

        def is_printed() -> bool:
            length = self.values.matched(expected, terminal.output, complete=False)
            lengths.extend([] if length is None else [length])
            return bool(lengths)

        if not wait_until(is_printed):
            return terminal.output
        terminal.skip(terminal.output[: lengths[0]])
        return None


def follow_pages(files: Sequence[Path], *, write: bool) -> int:
    """Follow pages in the working directory. Return the exit status."""
    reader = Reader(Path.cwd())
    failed = 0
    for place in files:
        name, _, heading = str(place).partition("#")
        file = Path(name)
        page = file.read_text()
        lines = page.splitlines(keepends=True)
        if heading:
            before, section = page.split(f"\n## {heading}\n")
            page = "\n" * (before.count("\n") + 2) + section.partition("\n## ")[0]  # lines keep their numbers
        moved = 0
        for step in steps_of(page):
            output = reader.follow(step)
            if output is None or isinstance(step, File):
                continue
            if write and not step.keeps_running and "..." not in step.output:
                start, count = step.line - 1 + moved, step.output.count("\n")
                lines[start : start + count] = reader.values.in_page(output).splitlines(keepends=True)
                moved += output.count("\n") - count
                continue
            failed = 1
            print(f"{file}:{step.line}: $ {step.command}\n--- page\n{step.output}--- output\n{output}---", flush=True)
            if not write:
                return failed
        if write:
            file.write_text("".join(lines))
    return failed


def namespaces() -> list[str]:
    """Return the command that runs another one in namespaces of its own; nothing if this user cannot create any."""
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    command = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", *user]
    if shutil.which("unshare") is None or subprocess.run([*command, "true"], capture_output=True).returncode:
        return []
    return command


def enable_loopback() -> None:
    """Enable the loopback device, which is disabled in a new network namespace."""
    set_flags, up_and_running = 0x8914, 0x41
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, set_flags, struct.pack("16sh22x", b"lo", up_and_running))


def main() -> int:
    """Follow the pages in the arguments. Return the exit status."""
    files = [Path(name).resolve() for name in sys.argv[1:] if name not in (HERE, INSIDE, WRITE)]
    if INSIDE in sys.argv:
        enable_loopback()
        if os.getppid() == 1:  # in namespaces: the names of `ip netns` are files below /run
            subprocess.run(["mount", "-t", "tmpfs", "none", "/run"], check=True)
    if INSIDE in sys.argv or HERE in sys.argv:
        return follow_pages(files, write=WRITE in sys.argv)
    with tempfile.TemporaryDirectory() as directory:
        for path in ROOT.iterdir():
            if path.name not in LEFT_OUT:
                Path(directory, path.name).symlink_to(path)
        Path(directory, ".venv").symlink_to(Path(sys.prefix))
        # The shell also waits for processes whose parents were killed.
        again = ["sh", "-c", '"$@"; exit "$?"', "sh", sys.executable, __file__, INSIDE, *[WRITE] * (WRITE in sys.argv)]
        environment = os.environ | {"COLUMNS": "110", "PYTHONUNBUFFERED": "1", "TMPDIR": directory}
        # Without a network, pip cannot install dependencies: use those of this checkout.
        environment |= {"PIP_NO_DEPS": "1", "PYTHONPATH": sysconfig.get_path("purelib")}
        return subprocess.run([*namespaces(), *again, *files], cwd=directory, env=environment).returncode


if __name__ == "__main__":
    sys.exit(main())
